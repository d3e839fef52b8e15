//! Reloading of settings at runtime.

use std::path::Path;

use toml::{Table, Value};

use super::{Config, Error, defaults, explicit_settings, read_file};

/// Settings that a running node can reload. Read them from `NodeContext::settings`, never from
/// `NodeContext::config`.
pub const RELOADABLE_SETTINGS: [&str; 15] = [
    "log.filter",
    "media.file_bytes_max",
    "media.upload_bytes_per_second",
    "media.user_bytes_max",
    "queue.bytes_max",
    "queue.entries_max",
    "queue.sender_ids_max",
    "raft.consistency_check_interval_ms",
    "raft.log_bytes_max",
    "raft.snapshot_bytes_per_second",
    "session.bytes_per_second",
    "session.device_idle_max_ms",
    "session.messages_per_second",
    "sms.per_day_max",
    "storage.disk_reserve_percent",
];

/// Result of applying new settings to a running node.
#[derive(Debug)]
pub struct ReloadOutcome {
    /// The effective config after the reload.
    pub config: Config,
    /// Keys whose new values were applied.
    pub changed: Vec<String>,
    /// Keys whose new values take effect only after a restart.
    pub pending_restart: Vec<String>,
}

impl Config {
    /// Loads the config like [`Config::load`], for a node that is currently running with `self`.
    ///
    /// A truncated file is often valid TOML, and lowering limits deletes messages and devices. A
    /// truncated file either ends in the middle of a line or lacks entire lines, so both cases are
    /// rejected.
    ///
    /// # Errors
    /// Any error from [`Config::load`]; [`Error::Unterminated`] if the final newline is missing;
    /// [`Error::Omitted`] if a limit would revert to its default.
    pub fn load_for_reload(
        &self,
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: impl IntoIterator<Item = String>,
    ) -> Result<Self, Error> {
        let text = file.map(read_file).transpose()?;
        let is_unterminated = |text: &str| !text.is_empty() && !text.ends_with('\n');
        if text.as_deref().is_some_and(is_unterminated) {
            return Err(Error::Unterminated);
        }
        let explicit = explicit_settings(file.zip(text.as_deref()), environment, flags)?;
        let running = self.to_table();
        let defaults = defaults();
        let is_omitted = |key: &&str| {
            lookup(&explicit, key).is_none() && lookup(&running, key) != lookup(&defaults, key)
        };
        // Removing a temporary log filter is routine and cannot cause data loss.
        let limits = RELOADABLE_SETTINGS
            .into_iter()
            .filter(|key| *key != "log.filter");
        let omitted: Vec<&str> = limits.filter(is_omitted).collect();
        if !omitted.is_empty() {
            return Err(Error::Omitted(omitted));
        }
        Self::with_defaults(explicit)
    }

    /// Returns this config with the [`RELOADABLE_SETTINGS`] taken from `new`.
    ///
    /// # Errors
    /// Fails if `new` or the merged config is invalid, or if `new` has a different data directory.
    pub fn apply_reload(&self, new: &Self) -> Result<ReloadOutcome, Error> {
        new.validate()?;
        if new.data_dir != self.data_dir {
            return Err(Error::DataDirChanged);
        }
        let mut table = self.to_table();
        let mut changed = Vec::new();
        let mut pending_restart = Vec::new();
        merge_changes(&mut table, new.to_table(), "", &mut |key| {
            let is_reloadable = RELOADABLE_SETTINGS.contains(&key.as_str());
            let list = if is_reloadable {
                &mut changed
            } else {
                &mut pending_restart
            };
            list.push(key);
            is_reloadable
        });
        let config = table.try_into();
        let config: Self = config.map_err(|error| Error::Invalid(Box::new(error)))?;
        config.validate()?;
        Ok(ReloadOutcome {
            config,
            changed,
            pending_restart,
        })
    }

    fn to_table(&self) -> Table {
        Table::try_from(self)
            .expect("every setting is a string, a number in range, or a list of strings")
    }
}

/// Returns the value of a key of the form `section.name`.
fn lookup<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    let (section, name) = key.split_once('.')?;
    table.get(section)?.get(name)
}

/// Copies each changed value from `new` into `table` if `should_apply` returns true for its key.
fn merge_changes(
    table: &mut Table,
    new: Table,
    prefix: &str,
    should_apply: &mut impl FnMut(String) -> bool,
) {
    for (name, new) in new {
        let key = format!("{prefix}{name}");
        match (table.get_mut(&name), new) {
            (Some(Value::Table(old)), Value::Table(new)) => {
                merge_changes(old, new, &format!("{key}."), should_apply)
            }
            (Some(old), new) if *old != new && should_apply(key) => *old = new,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_applies_limits_and_defers_other_settings() {
        let old = Config::default();
        let mut new = Config::default();
        new.queue.entries_max = 5;
        new.raft.election_timeout_ms = 500;
        new.name = "other name".to_owned();
        let outcome = old
            .apply_reload(&new)
            .expect("the settings should be valid");
        assert_eq!(outcome.changed, ["queue.entries_max"]);
        assert_eq!(
            outcome.pending_restart.len(),
            2,
            "{:?}",
            outcome.pending_restart
        );
        let mut expected = old;
        expected.queue.entries_max = 5;
        assert_eq!(outcome.config, expected);
    }

    #[test]
    fn reload_rejects_emptied_file() {
        let old = Config {
            data_dir: "/var/lib/node".into(),
            ..Config::default()
        };
        let result = old.apply_reload(&Config::default());
        assert!(matches!(result, Err(Error::DataDirChanged)), "{result:?}");
    }

    #[test]
    fn reload_rejects_truncated_file() -> anyhow::Result<()> {
        let text =
            "[queue]\nentries_max = 1000000\n\n[session]\ndevice_idle_max_ms = 31536000000\n";
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("roost.toml");
        let flags = || {
            [
                "data_dir=/var/lib/node".to_owned(),
                "sms.per_day_max=7".to_owned(),
            ]
        };
        std::fs::write(&path, text)?;
        let running = Config::load(Some(&path), [], flags())?;
        let load = |text: &str| {
            std::fs::write(&path, text)?;
            anyhow::Ok(running.load_for_reload(Some(&path), [], flags())?)
        };
        for length in 0..text.len() {
            assert!(load(&text[..length]).is_err(), "{:?}", &text[..length]);
        }
        assert_eq!(load(text)?, running);

        let default = Config::default().queue.entries_max;
        let explicit = load(&text.replace("1000000", &default.to_string()))?;
        assert_eq!(
            running.apply_reload(&explicit)?.changed,
            ["queue.entries_max"]
        );
        Ok(())
    }

    #[test]
    fn all_reloadable_settings_exist() {
        let table = Config::default().to_table();
        for key in RELOADABLE_SETTINGS {
            let (section, name) = key
                .split_once('.')
                .expect("the key should include a section");
            assert!(table[section].get(name).is_some(), "{key}");
        }
    }
}
