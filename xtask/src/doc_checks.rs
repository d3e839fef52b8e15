//! Documentation checks: every link and path resolves, and every command and option exists.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::help::{self, USAGE};
use crate::workspace::{Workspace, output};

/// Checks all Markdown files in the checkout. `test_help` is the help text of `cargo xtask test`.
///
/// # Errors
///
/// Fails with a list of all broken links and invalid commands.
pub(crate) fn check(workspace: &Workspace, test_help: &str) -> Result<()> {
    let mut git = Command::new("git");
    git.args(["ls-files", "*.md"]).current_dir(&workspace.root);
    let roost = workspace.binaries().join("roost");
    let mut problems = Vec::new();
    for page in output(&mut git)?.lines() {
        let file = workspace.root.join(page);
        let text = fs::read_to_string(&file).with_context(|| page.to_owned())?;
        let broken_links = links(&text).filter(|link| !is_valid_link(&file, link));
        let invalid_roost_commands =
            commands(&text, "roost ").filter(|args| !is_valid_roost_command(&roost, args));
        let invalid_xtask_commands =
            commands(&text, "cargo xtask ").filter(|args| !is_valid_xtask_command(args, test_help));
        let missing_paths = source_paths(&text).filter(|path| !workspace.root.join(path).exists());
        problems.extend(missing_paths.map(|path| format!("{page}: {path}")));
        problems.extend(
            broken_links
                .chain(invalid_roost_commands)
                .chain(invalid_xtask_commands)
                .map(|problem| format!("{page}: {problem}")),
        );
    }
    ensure!(
        problems.is_empty(),
        "broken links or invalid commands:\n{}",
        problems.join("\n")
    );
    Ok(())
}

/// Returns the targets of links to other pages and files.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':'))
}

/// Returns the server's source paths that appear as inline code, and expands `{a,b}` in them.
fn source_paths(text: &str) -> impl Iterator<Item = String> {
    let patterns = text.split('`').filter(|code| code.starts_with("node/"));
    patterns.flat_map(|pattern| {
        // A path can end with the name of an item, as in `node/a.rs::item`.
        let pattern = pattern.split_once("::").map_or(pattern, |(path, _)| path);
        let (prefix, rest) = pattern.split_once('{').unwrap_or((pattern, ""));
        let (names, suffix) = rest.split_once('}').unwrap_or_default();
        names
            .split(',')
            .map(move |name| format!("{prefix}{}{suffix}", name.trim()))
    })
}

fn is_valid_link(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        "" => page.to_owned(),
        path => page.with_file_name(path),
    };
    let has_anchor = || {
        fs::read_to_string(&target)
            .is_ok_and(|text| anchors(&text).any(|heading| heading == anchor))
    };
    target.exists() && (anchor.is_empty() || has_anchor())
}

/// Returns the heading anchors, as GitHub generates them.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let titles = text.lines().filter(|line| line.starts_with('#'));
    titles.map(|title| {
        let title = title.trim_start_matches('#').trim();
        let chars = title
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        chars.collect::<String>().to_lowercase().replace(' ', "-")
    })
}

/// Returns the arguments of every invocation of `binary` in `text`.
fn commands<'a>(text: &'a str, binary: &'a str) -> impl Iterator<Item = &'a str> {
    let occurrences = text.lines().flat_map(move |line| {
        line.match_indices(binary)
            .map(move |(at, _)| line.split_at(at))
    });
    occurrences.filter_map(move |(before, call)| {
        let is_invocation = before.ends_with(['`', '/', '('])
            || matches!(
                before.split(' ').rfind(|word| !word.is_empty()),
                None | Some("sudo" | "-E" | "|")
            );
        let args = call[binary.len()..]
            .split(['`', '|', '<', '>', '&', '#', ')'])
            .next()?;
        // Skip placeholders such as `COMMAND`.
        (is_invocation && args.starts_with(char::is_lowercase)).then_some(args.trim())
    })
}

/// Whether `roost` accepts the command and its options. Appending `--help` prevents it from
/// running. `PHONE` and `$GROUP` are placeholders for values.
fn is_valid_roost_command(roost: &Path, args: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("\"$0\" {} --help", args.to_lowercase())]);
    output(shell.arg(roost).env("group", "friends")).is_ok()
}

/// Whether `cargo xtask` accepts the command and its options. Arguments after `--` belong to
/// another binary and are ignored.
fn is_valid_xtask_command(args: &str, test_help: &str) -> bool {
    let mut args = args.split(" -- ").next().unwrap_or_default().split(' ');
    let command = args.next().unwrap_or_default();
    let text = help::text_for(command, test_help);
    let mut options = args.filter(|word| word.starts_with("--") && *word != "--help");
    USAGE.contains(&format!("\n  {command} ")) && options.all(|option| text.contains(option))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_links_and_commands() {
        let text = "# A `b` c\n[x](#a-b-c) [y](https://z)\nThe roost flies: `roost node list`\n\
             sudo -E roost status  # all\n";
        assert_eq!(links(text).collect::<Vec<_>>(), ["#a-b-c"]);
        assert_eq!(anchors(text).next().as_deref(), Some("a-b-c"));
        let invocations: Vec<&str> = commands(text, "roost ").collect();
        assert_eq!(invocations, ["node list", "status"]);
    }

    #[test]
    fn expands_source_paths() {
        let paths: Vec<_> = source_paths("`node/a::f`, `roost` and `node/{b,c}.rs`").collect();
        assert_eq!(paths, ["node/a", "node/b.rs", "node/c.rs"]);
    }

    #[test]
    fn rejects_unknown_tasks_and_options() {
        let is_valid = |args| is_valid_xtask_command(args, "");
        assert!(is_valid("up -- --tls") && is_valid("chaos --seed 7"));
        assert!(!is_valid("fly") && !is_valid("chaos --fly"));
    }
}
