//! Every unbounded channel must have a comment that explains what limits its contents.

use std::fs;
use std::path::Path;

const CONSTRUCTORS: [&str; 2] = ["unbounded_channel(", "unbounded()"];

/// Scans the node and client sources. The comment directly above each unbounded channel must state
/// what it is "bounded by".
#[test]
fn unbounded_channels_document_their_limit() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut channel_count = 0;
    let mut violations = Vec::new();
    let crates = fs::read_dir(root.join("node")).expect("the checkout is readable");
    let crates = crates.map(|entry| entry.expect("the checkout is readable").path());
    for package in crates
        .filter(|path| path.is_dir())
        .chain([root.join("clients/rust")])
    {
        visit_sources(&package.join("src"), &mut |path, text| {
            let (count, undocumented) = scan_source(text);
            channel_count += count;
            let lines = undocumented.into_iter();
            violations.extend(lines.map(|line| format!("{}:{line}", path.display())));
        });
    }
    assert!(channel_count >= 5, "the scan found too few channels");
    assert!(
        violations.is_empty(),
        "unbounded channels without a documented limit:\n{}",
        violations.join("\n")
    );
}

/// The check detects a channel without a documented limit.
#[test]
fn detects_undocumented_channel() {
    let constructor = format!("let (a, b) = mpsc::{});", CONSTRUCTORS[0]);
    assert_eq!(scan_source(&constructor), (1, vec![1]));
    assert_eq!(
        scan_source(&format!("// Why not.\n{constructor}")),
        (1, vec![2])
    );
    let documented = format!("// Bounded by the window,\n// see its definition.\n{constructor}");
    assert_eq!(scan_source(&documented), (1, vec![]));
    assert_eq!(
        scan_source(&format!("#[cfg(test)]\nmod tests {{\n{constructor}")),
        (0, vec![])
    );
}

/// Returns the number of unbounded channels in a source file, and the line numbers of the channels
/// that lack a "bounded by" comment.
fn scan_source(text: &str) -> (usize, Vec<usize>) {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let tests = lines.iter().position(|line| *line == "#[cfg(test)]");
    // An inline test module is at the end of the file, but a test module in a separate file may be
    // declared anywhere.
    let code = match tests {
        Some(index) if lines.get(index + 1).is_some_and(|next| next.ends_with('{')) => {
            &lines[..index]
        }
        _ => &lines[..],
    };
    let channels = code
        .iter()
        .enumerate()
        .filter(|(_, line)| {
            !line.starts_with("//")
                && CONSTRUCTORS
                    .iter()
                    .any(|constructor| line.contains(constructor))
        })
        .map(|(index, _)| index);
    let channels: Vec<usize> = channels.collect();
    let undocumented = channels.iter().filter(|index| {
        let preceding_lines = code[..**index].iter().rev();
        let mut comment = preceding_lines.take_while(|line| line.starts_with("//"));
        !comment.any(|line| line.to_lowercase().contains("bounded by"))
    });
    (
        channels.len(),
        undocumented.map(|index| index + 1).collect(),
    )
}

fn visit_sources(directory: &Path, callback: &mut impl FnMut(&Path, &str)) {
    for entry in fs::read_dir(directory).expect("the sources are readable") {
        let path = entry.expect("the sources are readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_test = name == "tests" || name == "tests.rs" || name.ends_with("_tests.rs");
        if is_test || name == "testing.rs" {
            continue;
        }
        if path.is_dir() {
            visit_sources(&path, callback);
        } else if name.ends_with(".rs") {
            callback(
                &path,
                &fs::read_to_string(&path).expect("the sources are readable"),
            );
        }
    }
}
