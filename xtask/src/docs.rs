//! The documentation: every link in it leads somewhere, and every command in it exists, with its options.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::workspace::{Workspace, output};
use crate::{USAGE, help};

/// Checks all pages of the checkout.
///
/// # Errors
///
/// Names every link and command that is wrong.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut list = Command::new("git");
    list.args(["ls-files", "*.md"]).current_dir(&workspace.root);
    let roost = workspace.binaries().join("roost");
    let mut wrong = Vec::new();
    for page in output(&mut list)?.lines() {
        let file = workspace.root.join(page);
        let text = fs::read_to_string(&file).with_context(|| page.to_owned())?;
        let links = links(&text).filter(|link| !leads_somewhere(&file, link));
        let calls = commands(&text, "roost ").filter(|words| !parses(&roost, words));
        let tasks = commands(&text, "cargo xtask ").filter(|words| !is_task(words));
        wrong.extend(
            links
                .chain(calls)
                .chain(tasks)
                .map(|it| format!("{page}: {it}")),
        );
    }
    ensure!(
        wrong.is_empty(),
        "wrong links or commands:\n{}",
        wrong.join("\n")
    );
    Ok(())
}

/// The targets of links to other pages and files.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':'))
}

fn leads_somewhere(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        "" => page.to_owned(),
        path => page.with_file_name(path),
    };
    let has_anchor =
        || fs::read_to_string(&target).is_ok_and(|text| anchors(&text).any(|it| it == anchor));
    target.exists() && (anchor.is_empty() || has_anchor())
}

/// The anchors of headings, as GitHub makes them.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let titles = text.lines().filter(|line| line.starts_with('#'));
    titles.map(|title| {
        let title = title.trim_start_matches('#').trim();
        let kept = title
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    })
}

/// The words after a program's name, wherever a page calls it.
fn commands<'a>(text: &'a str, program: &'a str) -> impl Iterator<Item = &'a str> {
    let places = text.lines().flat_map(move |line| {
        line.match_indices(program)
            .map(move |(at, _)| line.split_at(at))
    });
    places.filter_map(move |(before, call)| {
        let is_called = before.ends_with(['`', '/', '('])
            || matches!(
                before.split(' ').rfind(|word| !word.is_empty()),
                None | Some("sudo" | "-E" | "|")
            );
        let words = call[program.len()..]
            .split(['`', '|', '>', '#', ')'])
            .next()?;
        // `COMMAND` stands for any.
        (is_called && words.starts_with(char::is_lowercase)).then_some(words.trim())
    })
}

/// Whether `roost` knows the command and its options. With `--help` it does nothing. `PHONE` and `$GROUP` stand for a value.
fn parses(roost: &Path, words: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("\"$0\" {} --help", words.to_lowercase())]);
    output(shell.arg(roost).env("group", "friends")).is_ok()
}

/// The same for `cargo xtask`. What follows `--` is for another program.
fn is_task(words: &str) -> bool {
    let mut words = words.split(" -- ").next().unwrap_or_default().split(' ');
    let command = words.next().unwrap_or_default();
    let text = help::of(command).unwrap_or(USAGE);
    let mut options = words.filter(|word| word.starts_with("--"));
    USAGE.contains(&format!("\n  {command} ")) && options.all(|option| text.contains(option))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_commands_are_found() {
        let text = "# A `b` c\n[x](#a-b-c) [y](https://z)\nThe roost flies: `roost node list`\nsudo -E roost status  # all\n";
        assert_eq!(links(text).collect::<Vec<_>>(), ["#a-b-c"]);
        assert_eq!(anchors(text).next().as_deref(), Some("a-b-c"));
        let found: Vec<&str> = commands(text, "roost ").collect();
        assert_eq!(found, ["node list", "status"]);
    }

    #[test]
    fn unknown_tasks_and_options_are_found() {
        assert!(is_task("up -- --tls") && is_task("chaos --seed 7"));
        assert!(!is_task("fly") && !is_task("chaos --fly"));
    }
}
