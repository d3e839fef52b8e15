//! Parses the steps in the chart's README. The test follows them verbatim, so it fails if the
//! README omits a step.

use anyhow::{Context as _, Result, ensure};

/// One step of a section.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Entries to write to `values.yaml`. See [`merge`].
    Write(String),
    /// Shell commands to run.
    Run(String),
}

/// Returns the steps of the section with the given title.
///
/// # Errors
/// Fails if the section does not exist or has no steps.
pub(crate) fn parse_section(readme: &str, title: &str) -> Result<Vec<Step>> {
    let (_, section) = readme
        .split_once(&format!("\n### {title}\n"))
        .with_context(|| format!("section {title:?} not found in the README"))?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let section = section.split("\n### ").next().unwrap_or_default();
    let blocks = section.split("\n```").skip(1).step_by(2);
    let steps = blocks.filter_map(|block| match block.split_once('\n')? {
        ("yaml", text) => Some(Step::Write(text.to_owned())),
        ("sh", text) => Some(Step::Run(text.to_owned())),
        _ => None,
    });
    let steps: Vec<Step> = steps.collect();
    ensure!(!steps.is_empty(), "section {title:?} has no steps");
    Ok(steps)
}

/// Replaces top-level entries of a YAML file and appends new ones.
pub(crate) fn merge(file: &str, change: &str) -> String {
    let mut merged = top_level_entries(file);
    for (name, text) in top_level_entries(change) {
        match merged.iter_mut().find(|existing| existing.0 == name) {
            Some(existing) => existing.1 = text,
            None => merged.push((name, text)),
        }
    }
    merged.into_iter().map(|(_, text)| text).collect()
}

/// Returns the name and full text of each top-level entry.
fn top_level_entries(file: &str) -> Vec<(&str, String)> {
    let mut entries: Vec<(&str, String)> = Vec::new();
    for line in file.lines().filter(|line| !line.is_empty()) {
        match (line.starts_with([' ', '-']), entries.last_mut()) {
            (true, Some((_, text))) => *text += &format!("{line}\n"),
            _ => {
                let name = line.split(':').next().unwrap_or_default();
                entries.push((name, format!("{line}\n")));
            }
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readme_upgrade_preserves_pod_count() -> Result<()> {
        let readme = include_str!("../../../../deploy/helm/roost/README.md");
        let mut file = String::new();
        for title in ["Install", "Scale up", "Upgrade"] {
            for step in parse_section(readme, title)? {
                if let Step::Write(change) = step {
                    file = merge(&file, &change);
                }
            }
        }
        let expected = "image:\n  repository: registry.example/roost\n  tag: NEW_VERSION\n\
                        replicas: 5\nspread: zone\n";
        assert_eq!(file, expected);
        Ok(())
    }

    #[test]
    fn section_without_steps_is_error() {
        let readme = "# A\n\n### B\n\n```sh\nls\n```\n\ntext\n\n```\nout\n```\n\n### C\n\n## \
             D\n```sh\nls\n```\n";
        assert_eq!(
            parse_section(readme, "B").ok(),
            Some(vec![Step::Run("ls".to_owned())])
        );
        assert!(parse_section(readme, "C").is_err() && parse_section(readme, "E").is_err());
    }
}
