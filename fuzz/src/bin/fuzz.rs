//! libFuzzer for the target that `ROOST_FUZZ_TARGET` names. Without this variable, prints the names of all targets.
//!
//! Writes the target's seeds into the directory `corpus`. `cargo xtask fuzz` starts it, with libFuzzer's own arguments.

#![no_main]

use std::fs;
use std::process::exit;
use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use roost_fuzz::{ALL, Target};

static CHOSEN: OnceLock<Target> = OnceLock::new();

fuzz_target!(
    init: select_target(),
    |input: &[u8]| {
        let target = CHOSEN.get().expect("chosen at the start");
        (target.read)(input);
    }
);

fn select_target() {
    let name = std::env::var("ROOST_FUZZ_TARGET").unwrap_or_default();
    let Some(target) = ALL.iter().find(|target| target.name == name) else {
        ALL.iter().for_each(|target| println!("{}", target.name));
        exit(i32::from(!name.is_empty()));
    };
    fs::create_dir_all("corpus").expect("the directory can be written");
    for (number, seed) in (target.seeds)().iter().enumerate() {
        fs::write(format!("corpus/seed-{number}"), seed).expect("the directory can be written");
    }
    CHOSEN.get_or_init(|| *target);
}
