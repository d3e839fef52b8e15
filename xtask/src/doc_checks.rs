//! Documentation checks: every link and path resolves, every command and option exists, and the
//! book contains every page.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::book::{self, SUMMARY};
use crate::help::{self, USAGE};
use crate::tools;
use crate::workspace::{Workspace, output};

/// Inline code that starts with one of these is a path in the checkout.
const SOURCE_DIRECTORIES: [&str; 7] = [
    "chaos-tests/",
    "clients/",
    "node/",
    "proto/",
    "tests/",
    "web/",
    "xtask/",
];

/// Checks the commands and source paths in all Markdown files, and that [`SUMMARY`] lists every
/// page in `docs/`. `test_help` is the help text of `cargo xtask test`.
///
/// # Errors
///
/// Fails with a list of all problems.
pub(crate) fn check_pages(workspace: &Workspace, test_help: &str) -> Result<()> {
    let roost = workspace.binaries().join("roost");
    let summary = fs::read_to_string(workspace.root.join(SUMMARY)).context(SUMMARY)?;
    let mut problems = Vec::new();
    for page in pages(workspace)? {
        let text = fs::read_to_string(workspace.root.join(&page)).with_context(|| page.clone())?;
        if is_unlisted(&page, &summary) {
            problems.push(format!("{page}: not listed in {SUMMARY}"));
        }
        let missing_paths = source_paths(&text).filter(|path| !workspace.root.join(path).exists());
        problems.extend(missing_paths.map(|path| format!("{page}: no such path: {path}")));
        let invalid_roost_commands =
            commands(&text, "roost ").filter(|args| !is_valid_roost_command(&roost, args));
        let invalid_xtask_commands =
            commands(&text, "cargo xtask ").filter(|args| !is_valid_xtask_command(args, test_help));
        problems.extend(
            invalid_roost_commands
                .chain(invalid_xtask_commands)
                .map(|args| format!("{page}: invalid command: {args}")),
        );
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Checks the local links and their fragments, first in the Markdown files and then in the book.
///
/// # Errors
///
/// Fails if a link is broken, the book does not build, or lychee or mdBook is not available.
pub(crate) fn check_links(workspace: &Workspace) -> Result<()> {
    let pages = pages(workspace)?;
    ensure!(
        lychee(workspace)?.args(&pages).status()?.success(),
        "the Markdown files have broken links"
    );

    let book = book::build(workspace)?;
    let chapters = pages
        .iter()
        .map(|page| book.join(page).with_extension("html"))
        .filter(|chapter| chapter.exists());
    let mut lychee = lychee(workspace)?;
    // Reject links to directories, which a web server cannot be expected to list.
    lychee.arg("--index-files=").args(chapters);
    ensure!(
        lychee.status()?.success(),
        "the book has broken links; it has no pages for directories or for files outside {SUMMARY}"
    );
    Ok(())
}

fn lychee(workspace: &Workspace) -> Result<Command> {
    let mut lychee = tools::lychee(workspace).context("lychee is not available")?;
    lychee.args(["--offline", "--include-fragments", "--no-progress"]);
    Ok(lychee)
}

/// Returns the Markdown files in the checkout.
fn pages(workspace: &Workspace) -> Result<Vec<String>> {
    let mut files = workspace.files()?;
    files.retain(|file| Path::new(file).extension() == Some("md".as_ref()));
    Ok(files)
}

/// Whether `page` is in `docs/` but not in the table of contents.
fn is_unlisted(page: &str, summary: &str) -> bool {
    page.starts_with("docs/")
        && page != SUMMARY
        && !book::relative_to_root(summary).contains(&format!("]({page})"))
}

/// Returns the source paths that appear as inline code, and expands `{a,b}` in them.
fn source_paths(text: &str) -> impl Iterator<Item = String> {
    let patterns = text.split('`').filter(|code| {
        SOURCE_DIRECTORIES
            .iter()
            .any(|directory| code.starts_with(directory))
    });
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
    fn finds_pages_missing_from_the_summary() {
        let is_missing = |page| is_unlisted(page, "- [A](start/a.md)");
        assert!(is_missing("docs/a.md") && is_missing("docs/start/b.md"));
        assert!(!is_missing("docs/start/a.md") && !is_missing(SUMMARY) && !is_missing("b.md"));
    }

    #[test]
    fn extracts_commands() {
        let text = "The roost flies: `roost node list`\nsudo -E roost status  # all\n";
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
