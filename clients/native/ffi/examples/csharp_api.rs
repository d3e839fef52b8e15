//! Prints the generated part of the C# package.

fn main() {
    print!("{}", include_str!(concat!(env!("OUT_DIR"), "/Api.cs")));
}
