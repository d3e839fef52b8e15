//! Runs libFuzzer on the target named by `ROOST_FUZZ_TARGET`. If the variable is unset, prints the
//! names of all targets.
//!
//! Writes the target's seeds to the `corpus` directory. `cargo xtask fuzz` starts this binary with
//! libFuzzer's own arguments.

#![no_main]

use std::fs;
use std::process::exit;
use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use roost_fuzz::{ALL, Target};

static SELECTED_TARGET: OnceLock<Target> = OnceLock::new();

fuzz_target!(
    init: select_target(),
    |input: &[u8]| {
        let target = SELECTED_TARGET.get().expect("the target is selected at startup");
        (target.run)(input);
    }
);

fn select_target() {
    let name = std::env::var("ROOST_FUZZ_TARGET").unwrap_or_default();
    let Some(target) = ALL.iter().find(|target| target.name == name) else {
        ALL.iter().for_each(|target| println!("{}", target.name));
        exit(i32::from(!name.is_empty()));
    };
    fs::create_dir_all("corpus").expect("failed to create the corpus directory");
    for (number, seed) in (target.seeds)().iter().enumerate() {
        fs::write(format!("corpus/seed-{number}"), seed).expect("failed to write a seed");
    }
    SELECTED_TARGET.get_or_init(|| *target);
}
