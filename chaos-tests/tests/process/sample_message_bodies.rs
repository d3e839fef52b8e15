//! Real text to use as message bodies. It comes from Debian's `fortunes` package or, if that cannot
//! be installed, from the READMEs of the crates in Cargo's registry.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;
use tokio::time::timeout;

const FORTUNES_DIR: &str = "/usr/share/games/fortunes";
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns `count` lines of real text.
pub(crate) async fn lines(count: usize) -> Result<Vec<String>> {
    if !Path::new(FORTUNES_DIR).exists() {
        install_fortunes().await;
    }
    let mut lines = fortune_lines().unwrap_or_default();
    if lines.len() < count {
        println!(
            "not enough text in {FORTUNES_DIR} (Debian package `fortunes`); using crate READMEs"
        );
        lines = readme_lines(count)?;
    }
    lines.truncate(count);
    ensure!(
        lines.len() == count,
        "found {} lines of text, need {count}: install the Debian package `fortunes`",
        lines.len()
    );
    Ok(lines)
}

/// Installs the package, which requires root and a package mirror. Failure is ignored, because the
/// READMEs serve as a fallback.
async fn install_fortunes() {
    let mut apt = Command::new("apt-get");
    apt.args(["install", "-y", "-q", "--no-install-recommends", "fortunes"])
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let _ = timeout(INSTALL_TIMEOUT, apt.status()).await;
}

/// Returns the lines of the fortune files, skipping index files, empty lines and separators.
fn fortune_lines() -> Result<Vec<String>> {
    let mut files: Vec<_> = fs::read_dir(FORTUNES_DIR)
        .context("fortunes is not installed")?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.is_file() && path.extension().is_none())
        .collect();
    files.sort();
    let texts = files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok());
    Ok(texts
        .flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
        .filter(|line| !line.trim().is_empty() && line != "%")
        .collect())
}

/// Collects lines from the READMEs in Cargo's registry until there are at least `count`.
fn readme_lines(count: usize) -> Result<Vec<String>> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")));
    let sources = home
        .context("neither CARGO_HOME nor HOME is set")?
        .join("registry/src");
    let mut lines = Vec::new();
    for registry in
        fs::read_dir(&sources).context("failed to read the sources in Cargo's registry")?
    {
        let mut crates: Vec<PathBuf> = fs::read_dir(registry?.path())?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .collect();
        crates.sort();
        for readme in crates.iter().map(|source| source.join("README.md")) {
            if lines.len() >= count {
                return Ok(lines);
            }
            let text = fs::read_to_string(readme).unwrap_or_default();
            let non_empty = text.lines().filter(|line| !line.trim().is_empty());
            lines.extend(non_empty.map(str::to_owned));
        }
    }
    Ok(lines)
}
