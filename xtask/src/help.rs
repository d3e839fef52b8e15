//! Provides `--help` for every command without compiling anything.
//!
//! Some commands forward their options to a binary that takes minutes to build. The help texts of
//! those binaries are stored in `xtask/help`, and [`check`] verifies that they are up to date.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::checks;
use crate::workspace::{Workspace, format_command, output};

/// Commands that forward their options to a binary: the command name, the binary and its
/// subcommand, and the help text.
const HELP_TEXTS: [(&str, &[&str], &str); 3] = [
    ("chaos", &["chaos"], include_str!("../help/chaos.txt")),
    (
        "bench",
        &["bench", "run"],
        include_str!("../help/bench.txt"),
    ),
    (
        "kubernetes-test",
        &["kubernetes"],
        include_str!("../help/kubernetes-test.txt"),
    ),
];

/// Whether the command line requests help.
pub(crate) fn is_requested(command: &str, options: &[&str]) -> bool {
    let is_help_flag = |arg: &&str| matches!(*arg, "--help" | "-h");
    command == "help" || is_help_flag(&command) || options.iter().any(is_help_flag)
}

/// Returns the help text of a command that has its own options.
pub(crate) fn text_for(command: &str) -> Option<String> {
    if command == "test" {
        return Some(checks::help());
    }
    let text = HELP_TEXTS.iter().find(|(name, ..)| *name == command);
    text.map(|(.., text)| text.trim_end().to_owned())
}

/// Compares the stored help texts with the output of the binaries in the target directory.
///
/// # Errors
///
/// Fails if a text is stale. The error includes the command to regenerate it.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    for (name, args, text) in HELP_TEXTS {
        let binary = workspace.binaries().join(args[0]);
        // Without a terminal or `COLUMNS`, the line width is the same on every machine.
        let mut help = Command::new(&binary);
        help.args(&args[1..]).arg("--help").env_remove("COLUMNS");
        let file = Path::new("xtask/help").join(name).with_extension("txt");
        ensure!(
            output(&mut help)? == text,
            "{} does not match the help output of {name}; run: {} > {}",
            file.display(),
            format_command(&help).replacen(args[0], &binary.display().to_string(), 1),
            file.display()
        );
    }
    println!("{} help texts are up to date", HELP_TEXTS.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_help_flag_in_any_position() {
        assert!(is_requested("help", &[]));
        assert!(is_requested("--help", &[]));
        assert!(is_requested("chaos", &["--seed", "1", "-h"]));
        assert!(!is_requested("chaos", &["--list"]));
    }

    #[test]
    fn commands_without_own_options_have_no_help_text() {
        assert!(text_for("up").is_none());
        assert!(text_for("chaos").is_some());
    }
}
