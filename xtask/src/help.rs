//! `--help` of every command, without compiling anything.
//!
//! Some commands pass their options to a binary that takes minutes to build. The help texts of these binaries are
//! stored in `xtask/help`, and [`check`] compares them with what the binaries print.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::workspace::{Workspace, format_command, output};

/// Commands whose options are those of a binary: the binary with its subcommand, and what it prints.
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

/// Whether a command line asks for help instead of work.
pub(crate) fn is_requested(command: &str, options: &[&str]) -> bool {
    let is_help_flag = |arg: &&str| matches!(*arg, "--help" | "-h");
    command == "help" || is_help_flag(&command) || options.iter().any(is_help_flag)
}

/// The help of a command that has options of its own.
pub(crate) fn text_for(command: &str) -> Option<&'static str> {
    let text = HELP_TEXTS.iter().find(|(name, ..)| *name == command);
    text.map(|(.., text)| text.trim_end())
}

/// Compares the stored texts with what the binaries in the target directory print.
///
/// # Errors
///
/// Names the command that writes the text again.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    for (name, args, text) in HELP_TEXTS {
        let binary = workspace.binaries().join(args[0]);
        // Without a terminal the lines have the same width everywhere.
        let mut help = Command::new(&binary);
        help.args(&args[1..]).arg("--help").env_remove("COLUMNS");
        let file = Path::new("xtask/help").join(name).with_extension("txt");
        ensure!(
            output(&mut help)? == text,
            "{} differs from the help of {name}; type: {} > {}",
            file.display(),
            format_command(&help).replacen(args[0], &binary.display().to_string(), 1),
            file.display()
        );
    }
    println!(
        "{} help texts are the same as those of the binaries",
        HELP_TEXTS.len()
    );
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
