//! Generates pages of `docs/reference` from the code: settings, metrics, limits and test suites.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use roost_base::config::{
    Advertise, App, Cluster, Config, Documentation, Listen, Log, Media, Proxy, Push, Queue, Raft,
    Session, Sms, Storage, Tls, Web, Xmpp,
};
use roost_base::metrics::ALL;
use toml::{Table, Value};

const NOTICE: &str = "<!-- Generated from the code by `cargo xtask test unit -- reference`. -->";

const SETTINGS: &str = "# Settings

Durations are in milliseconds and sizes in bytes. [Configuration](../operate/configuration.md)
explains how to set them and which ones matter most. Queue settings may differ between nodes: the
shard leader's values apply, except that `queue.body_bytes_max` and `queue.ttl_max_ms` come from the
sender's node.

";

const METRICS: &str = "# Metrics

`/metrics` serves these metrics in the Prometheus text format, along with the standard `process_`
metrics: CPU time, memory, open files and start time. A shard's gauges are reported by its leader.

| metric | type | label | description |
|---|---|---|---|
";

const LIMITS: &str = "# Limits

Every queue, buffer and table has a limit. Many limits are [settings](settings.md) or are named in a
[metric's description](metrics.md). The rest are the constants below. When users, senders or shards
share a limit, each may use at most as much as remains free, so that none can starve the others.

| limit | value | description |
|---|---|---|
";

const SUITES: &str = "# Test suites

The files in `tests/integration`, which test real node processes.

| suite | description |
|---|---|
";

/// Regenerates the pages, and fails if one has changed.
#[test]
fn reference_is_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let suites = format_suites(&root.join("tests/integration"));
    let mut outdated = Vec::new();
    for (name, introduction, tables) in [
        ("settings.md", SETTINGS, format_settings()),
        ("metrics.md", METRICS, format_metrics()),
        ("limits.md", LIMITS, format_limits(&root.join("node"))),
        ("test-suites.md", SUITES, suites),
    ] {
        let text = format!("{NOTICE}\n\n{introduction}{}\n", tables.trim_end());
        let file = root.join("docs/reference").join(name);
        if fs::read_to_string(&file).unwrap_or_default() != text {
            fs::write(&file, text).expect("the checkout is writable");
            outdated.push(name);
        }
    }
    assert!(
        outdated.is_empty(),
        "{outdated:?} in docs/reference have been regenerated; commit them"
    );
}

/// Returns a table for each config section.
fn format_settings() -> String {
    let sections = [
        ("", Config::documentation()),
        ("listen", Listen::documentation()),
        ("tls", Tls::documentation()),
        ("advertise", Advertise::documentation()),
        ("proxy", Proxy::documentation()),
        ("cluster", Cluster::documentation()),
        ("raft", Raft::documentation()),
        ("queue", Queue::documentation()),
        ("session", Session::documentation()),
        ("storage", Storage::documentation()),
        ("xmpp", Xmpp::documentation()),
        ("web", Web::documentation()),
        ("app", App::documentation()),
        (
            "before_send",
            roost_base::config::BeforeSend::documentation(),
        ),
        ("sms", Sms::documentation()),
        ("media", Media::documentation()),
        ("push", Push::documentation()),
        ("calls", roost_base::config::Calls::documentation()),
        ("log", Log::documentation()),
    ];
    let defaults = Table::try_from(Config::default()).expect("the defaults are a table");
    let tables = defaults.values().filter(|value| value.is_table()).count();
    assert_eq!(
        sections.len(),
        tables + 1,
        "a section is missing from the list above"
    );
    let mut text = String::new();
    for (section, (description, settings)) in sections {
        let (title, prefix, defaults) = match defaults.get(section) {
            Some(Value::Table(table)) => (format!("`[{section}]`"), format!("{section}."), table),
            _ => ("Top level".to_owned(), String::new(), &defaults),
        };
        text += &format!(
            "## {title}\n\n{description}\n\n| setting | default | range | description \
             |\n|---|---|---|---|\n"
        );
        for setting in settings {
            text += &setting_row(&prefix, &setting, &defaults[setting.field]);
        }
        text += "\n";
    }
    text
}

/// Returns the table row for a setting, or an empty string for a section.
fn setting_row(prefix: &str, setting: &Documentation, default: &Value) -> String {
    let Documentation { field, range, text } = setting;
    let default = match default {
        Value::Table(_) => return String::new(),
        _ if *field == "sessions_max" => "as many as fit, up to 100000".to_owned(),
        _ if *field == "resident_bytes_max" => "7/8 of the memory".to_owned(),
        _ if *field == "in_flight_bytes_max" => {
            "1/8 of the memory, from 8 MiB to 64 GiB".to_owned()
        }
        _ if *field == "memory_bytes" => "1/32 of the memory, from 48 MiB to 64 GiB".to_owned(),
        _ if *field == "name" => "the hostname".to_owned(),
        Value::Integer(number) => format_number(field, &number.to_string()),
        other => format!("`{other}`"),
    };
    let range = range.as_ref().map_or_else(String::new, |(min, max)| {
        format!(
            "{} to {}",
            format_number(field, min),
            format_number(field, max)
        )
    });
    let is_reloadable =
        roost_base::config::RELOADABLE_SETTINGS.contains(&&*format!("{prefix}{field}"));
    let reload = if is_reloadable {
        " Reloaded on SIGHUP."
    } else {
        ""
    };
    format!("| `{prefix}{field}` | {default} | {range} | {text}{reload} |\n")
}

/// Formats a number with the largest unit that divides it: `65536 (64 KiB)`.
fn format_number(field: &str, number: &str) -> String {
    const TIME_UNITS: [(u64, &str); 4] = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "min"),
        (1_000, "s"),
    ];
    const BYTE_UNITS: [(u64, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let units = match field {
        field if field.ends_with("_ms") => &TIME_UNITS[..],
        field if field.contains("bytes") => &BYTE_UNITS[..],
        _ => &[],
    };
    let value: u64 = number.parse().expect("the value is an integer");
    let unit = units
        .iter()
        .find(|(unit, _)| value > 0 && value.is_multiple_of(*unit));
    unit.map_or_else(
        || number.to_owned(),
        |(unit, name)| format!("{number} ({} {name})", value / unit),
    )
}

fn format_metrics() -> String {
    let rows = ALL.iter().map(|(kind, metric)| {
        let label = metric.label.map(|label| format!("`{label}`"));
        let kind = kind.to_lowercase();
        let label = label.unwrap_or_default();
        format!(
            "| `{}` | {kind} | {label} | {} |\n",
            metric.name, metric.help
        )
    });
    rows.collect()
}

/// Lists the node's limit constants with their doc comments.
fn format_limits(source: &Path) -> String {
    const EXCLUDED: [&str; 8] = [
        "build",
        "cli",
        "command_generator",
        "dev-cluster",
        "fuzzing",
        "reference_docs",
        "testing",
        "tests",
    ];
    let mut rows = String::new();
    for (file, text) in read_sources(source) {
        if file.split('/').any(|part| EXCLUDED.contains(&part)) {
            continue;
        }
        let module = file
            .trim_end_matches("/mod")
            .replace("/src", "")
            .replace('/', "::");
        let text = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
        for (offset, keyword) in text.match_indices("const ") {
            let lines = text[..offset].lines().rev().map(str::trim);
            let lines = lines.skip_while(|line| line.starts_with("pub"));
            let mut description: Vec<&str> =
                lines.map_while(|line| line.strip_prefix("///")).collect();
            description.reverse();
            let declaration = text[offset + keyword.len()..]
                .split(';')
                .next()
                .unwrap_or_default();
            let Some((name, value)) = declaration.split_once(" = ") else {
                continue;
            };
            let name = name.split(':').next().unwrap_or_default();
            let is_limit = name.ends_with("_MAX") || value.contains("Quota::");
            if is_limit && !description.is_empty() && !name.contains(' ') {
                let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
                let description = description.concat().replace("[`", "`").replace("`]", "`");
                rows += &format!("| `{module}::{name}` | `{value}` |{description} |\n");
            }
        }
    }
    rows
}

/// Lists the test files that run real processes, with the first paragraph of each.
fn format_suites(tests: &Path) -> String {
    let test_files = read_sources(tests)
        .into_iter()
        .filter(|(_, text)| text.contains("#[tokio::test"));
    let rows = test_files.map(|(name, text)| {
        let lines = text.lines().map_while(|line| line.strip_prefix("//!"));
        let description: String = lines.take_while(|line| !line.is_empty()).collect();
        format!("| `{name}` |{description} |\n")
    });
    rows.collect()
}

/// Returns the Rust files under a directory, keyed by path without `.rs`.
fn read_sources(directory: &Path) -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(current_dir) = directories.pop() {
        for entry in fs::read_dir(current_dir).expect("the checkout is readable") {
            let path = entry.expect("the checkout is readable").path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path
                    .strip_prefix(directory)
                    .expect("the path is under the directory");
                let text = fs::read_to_string(&path).expect("the checkout is readable");
                sources.insert(name.with_extension("").display().to_string(), text);
            }
        }
    }
    sources
}
