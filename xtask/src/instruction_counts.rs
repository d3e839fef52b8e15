//! `counts`: compares how many instructions the hot paths take with the committed figures.
//!
//! A scene is a test in a module `counted`: one thread, a store in memory, always the same work. valgrind runs it and
//! counts the instructions inside its `count_instructions`. The count is the same however busy the machine is. So it
//! shows a change of a few percent, which a measurement of time would not.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::packages;
use crate::workspace::{FEATURES, NODE_TESTS, PROFILE, Workspace, output};

/// The file with the figures, in the checkout.
const FILE: &str = "node/instruction-counts.txt";
/// The architecture of the figures. Other processors have other instructions.
const FIGURES_ARCH: &str = "x86_64";
/// Part of the name of every scene.
const SCENES: &str = "::instruction_counts::";
/// How much a scene may differ from its figure, in percent.
const TOLERANCE: f64 = 5.0;
/// The same if the figures are from another compiler, which translates everything a little differently.
const TOLERANCE_ELSEWHERE: f64 = 25.0;

/// Turns off work that the allocator does at certain times and so not always in the same place: it gives back pages,
/// and checks its caches after a number of bytes.
const UNTIMED: &str = "dirty_decay_ms:-1,muzzy_decay_ms:-1,tcache_gc_incr_bytes:1099511627776";

/// Instructions by scene.
type Counts = BTreeMap<String, u64>;

/// Counts all scenes and compares them with their figures.
///
/// # Errors
///
/// When a scene takes too many more instructions than its figure, has no figure, or fails.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let Some(now) = count_all(workspace)? else {
        return Ok(());
    };
    let path = workspace.root.join(FILE);
    let figures = fs::read_to_string(path)
        .with_context(|| format!("cannot read {FILE}; `cargo xtask counts --accept` makes it"))?;
    let (compiler, figures) = parse(&figures)?;
    let here = compiler_here()?;
    let mut tolerance = TOLERANCE;
    if compiler != here {
        tolerance = TOLERANCE_ELSEWHERE;
        println!(
            "NOT COMPARED CLOSELY: {FILE} is from {compiler}, and this is {here}. Only {tolerance}% more fails."
        );
    }
    let Compared { table, complaints } = compare(&figures, &now, tolerance);
    print!("{table}");
    if complaints.is_empty() {
        return Ok(());
    }
    bail!(
        "{}\n`callgrind_annotate {}/SCENE` shows where. To accept the change: `cargo xtask counts --accept`, and commit {FILE} \
         with the reason",
        complaints.join("\n"),
        profiles(workspace).display()
    )
}

/// Counts all scenes and writes the counts as their figures.
///
/// # Errors
///
/// When a scene fails, or the file cannot be written.
pub(crate) fn accept(workspace: &Workspace) -> Result<()> {
    let Some(now) = count_all(workspace)? else {
        return Ok(());
    };
    let path = workspace.root.join(FILE);
    let before = fs::read_to_string(&path).unwrap_or_default();
    let before = parse(&before).map(|(_, figures)| figures);
    print!(
        "{}",
        compare(&before.unwrap_or_default(), &now, TOLERANCE).table
    );
    fs::write(path, shown(&compiler_here()?, &now))
        .with_context(|| format!("cannot write {FILE}"))?;
    println!("{FILE} is written; commit it");
    Ok(())
}

/// Counts all scenes. On a processor without figures it prints a note and returns `None`.
fn count_all(workspace: &Workspace) -> Result<Option<Counts>> {
    if ARCH != FIGURES_ARCH {
        println!("not run: counts, which has figures only for {FIGURES_ARCH}");
        return Ok(None);
    }
    let found = output(Command::new("valgrind").arg("--version")).is_ok();
    packages::install(if found { &[] } else { &["valgrind"] })?;
    let profiles = profiles(workspace);
    fs::create_dir_all(&profiles)?;
    let mut counts = Counts::new();
    for program in programs(workspace)? {
        let tests = output(Command::new(&program).arg("--list"))?;
        let tests = tests.lines().filter_map(|line| line.strip_suffix(": test"));
        for scene in tests.filter(|name| name.contains(SCENES)) {
            let count = count(&program, scene, &profiles.join(scene));
            counts.insert(scene.to_owned(), count.context(scene.to_owned())?);
        }
    }
    ensure!(!counts.is_empty(), "there are no tests {SCENES}");
    Ok(Some(counts))
}

/// The programs that may contain scenes: unit tests, and the node's other tests. They exist already if everything was built.
fn programs(workspace: &Workspace) -> Result<Vec<PathBuf>> {
    let mut build = workspace.cargo();
    build
        .args(["test", "--locked", "--workspace", "--no-run"])
        .args(["--lib", "--test", NODE_TESTS, "--profile", PROFILE])
        .args(FEATURES)
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit());
    let messages = output(&mut build)?;
    let programs = messages.lines().filter_map(|line| {
        let (_, rest) = line.split_once(r#""executable":""#)?;
        rest.split('"').next().map(PathBuf::from)
    });
    // Binaries that are built for tests are one directory above.
    let tests =
        programs.filter(|path| path.parent().is_some_and(|parent| parent.ends_with("deps")));
    Ok(tests.collect())
}

/// The directory for the profile of each scene, which is kept until the next run.
fn profiles(workspace: &Workspace) -> PathBuf {
    workspace.target.join("counts")
}

fn count(program: &Path, scene: &str, profile: &Path) -> Result<u64> {
    let mut valgrind = Command::new("valgrind");
    valgrind
        .env("MALLOC_CONF", UNTIMED)
        .args(["--tool=callgrind", "--toggle-collect=*count_instructions*"])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(program)
        .args([scene, "--exact", "--nocapture", "--test-threads=1"]);
    output(&mut valgrind)?;
    let profile = fs::read_to_string(profile)?;
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("totals: "));
    let total = total.and_then(|total| total.trim().parse().ok());
    total
        .filter(|&total| total > 0)
        .context("nothing was counted: does it call count_instructions?")
}

fn compiler_here() -> Result<String> {
    Ok(output(Command::new("rustc").arg("--version"))?
        .trim()
        .to_owned())
}

/// The text of [`FILE`]: the compiler, and a line for each scene.
fn shown(compiler: &str, counts: &Counts) -> String {
    let lines = counts
        .iter()
        .map(|(scene, count)| format!("{count:>12} {scene}\n"));
    format!(
        "# Instructions that scenes take; docs/PERFORMANCE.md says more. `cargo xtask counts --accept` writes this file.\n\
         {compiler}\n{}",
        lines.collect::<String>()
    )
}

fn parse(text: &str) -> Result<(&str, Counts)> {
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    let compiler = lines.next().context("the compiler is missing")?;
    let counts = lines.map(|line| {
        let (count, scene) = line.trim().split_once(' ')?;
        Some((scene.to_owned(), count.parse().ok()?))
    });
    let counts: Option<Counts> = counts.collect();
    let counts = counts.with_context(|| format!("{FILE} has a line without count and scene"))?;
    Ok((compiler, counts))
}

struct Compared {
    table: String,
    complaints: Vec<String>,
}

fn compare(figures: &Counts, now: &Counts, tolerance: f64) -> Compared {
    let scenes: BTreeSet<&String> = figures.keys().chain(now.keys()).collect();
    let width = scenes.iter().map(|scene| scene.len()).max().unwrap_or(0);
    let mut table = format!(
        "{:width$}  {:>12}  {:>12}\n",
        "instructions", "figure", "now"
    );
    let mut complaints = Vec::new();
    for scene in scenes {
        let (figure, count) = (figures.get(scene), now.get(scene));
        let cell = |count: Option<&u64>| count.map_or("-".to_owned(), ToString::to_string);
        let remark = match (figure, count) {
            (Some(&figure), Some(&count)) => {
                let change = (count as f64 / figure as f64 - 1.0) * 100.0;
                if change > tolerance {
                    complaints.push(format!("{scene} takes {change:.1}% more instructions"));
                }
                if change < -tolerance {
                    format!("{change:+.1}%: better; run `cargo xtask counts --accept`")
                } else {
                    format!("{change:+.1}%")
                }
            }
            _ => {
                complaints.push(format!("{scene} is only in {FILE}, or only in the tests"));
                String::new()
            }
        };
        let (figure, count) = (cell(figure), cell(count));
        table += &format!("{scene:width$}  {figure:>12}  {count:>12}  {remark}\n");
    }
    Compared { table, complaints }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(all: &[(&str, u64)]) -> Counts {
        let all = all
            .iter()
            .map(|(scene, count)| ((*scene).to_owned(), *count));
        all.collect()
    }

    #[test]
    fn counts_are_read_as_they_were_written() -> Result<()> {
        let all = counts(&[
            ("a::instruction_counts::b", 7),
            ("a::instruction_counts::c", 123_456_789_012_345),
        ]);
        assert_eq!(parse(&shown("rustc 1", &all))?, ("rustc 1", all));
        assert!(parse("").is_err());
        assert!(parse("rustc 1\n12 a\nb").is_err());
        Ok(())
    }

    #[test]
    fn only_what_grows_or_has_no_figure_fails() {
        let figures = counts(&[
            ("gone", 1),
            ("less", 1_000),
            ("more", 1_000),
            ("same", 1_000),
        ]);
        let now = counts(&[("less", 900), ("more", 1_051), ("new", 1), ("same", 1_049)]);
        let Compared { table, complaints } = compare(&figures, &now, 5.0);
        let about: Vec<_> = complaints
            .iter()
            .filter_map(|c| c.split(' ').next())
            .collect();
        assert_eq!(about, ["gone", "more", "new"]);
        let asks = table.lines().filter(|line| line.contains("--accept"));
        assert!(asks.eq(table.lines().filter(|line| line.starts_with("less"))));
        assert_eq!(compare(&figures, &figures, 5.0).complaints, [""; 0]);
    }
}
