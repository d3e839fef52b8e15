//! Which settings change while a node runs.

use toml::{Table, Value};

use super::{Config, Error};

/// The settings that a running node takes over. Code reads them from `NodeContext::settings`, never from `NodeContext::config`.
pub const RELOADED: [&str; 15] = [
    "log.filter",
    "media.file_bytes_max",
    "media.upload_bytes_per_second",
    "media.user_bytes_max",
    "queue.bytes_max",
    "queue.entries_max",
    "queue.sender_ids_max",
    "raft.compare_ms",
    "raft.log_bytes_max",
    "raft.snapshot_bytes_per_second",
    "session.bytes_per_second",
    "session.device_idle_max_ms",
    "session.messages_per_second",
    "sms.per_day_max",
    "storage.disk_reserve_percent",
];

/// What a running node makes of new settings.
#[derive(Debug)]
pub struct Reloaded {
    /// The settings from now on.
    pub config: Config,
    /// The settings that have changed in them.
    pub changed: Vec<String>,
    /// The settings that change only with a restart.
    pub waiting: Vec<String>,
}

impl Config {
    /// These settings, with the values that `new` has for those in [`RELOADED`].
    ///
    /// # Errors
    /// A node could not start with `new`, or could not run with the result.
    pub fn reloaded(&self, new: &Self) -> Result<Reloaded, Error> {
        new.check()?;
        // An empty file is valid, and its lower limits would delete messages and devices.
        if new.data_dir != self.data_dir {
            return Err(Error::OtherNode);
        }
        let mut table = self.table();
        let (mut changed, mut waiting) = (Vec::new(), Vec::new());
        take(&mut table, new.table(), "", &mut |key| {
            let is_reloaded = RELOADED.contains(&key.as_str());
            let list = if is_reloaded {
                &mut changed
            } else {
                &mut waiting
            };
            list.push(key);
            is_reloaded
        });
        let config = table.try_into();
        let config: Self = config.map_err(|error| Error::Invalid(Box::new(error)))?;
        config.check()?;
        Ok(Reloaded {
            config,
            changed,
            waiting,
        })
    }

    fn table(&self) -> Table {
        Table::try_from(self).expect("every setting is text, a number in range, or a list of text")
    }
}

/// Takes those different values of `new` for whose keys `is_taken` says so.
fn take(table: &mut Table, new: Table, prefix: &str, is_taken: &mut impl FnMut(String) -> bool) {
    for (name, new) in new {
        let key = format!("{prefix}{name}");
        match (table.get_mut(&name), new) {
            (Some(Value::Table(old)), Value::Table(new)) => {
                take(old, new, &format!("{key}."), is_taken)
            }
            (Some(old), new) if *old != new && is_taken(key) => *old = new,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_change_and_other_settings_wait_for_a_restart() {
        let (old, mut new) = (Config::default(), Config::default());
        new.queue.entries_max = 5;
        new.raft.election_ms = 500;
        new.name = "other name".to_owned();
        let reloaded = old.reloaded(&new).expect("valid settings");
        assert_eq!(reloaded.changed, ["queue.entries_max"]);
        assert_eq!(reloaded.waiting.len(), 2, "{:?}", reloaded.waiting);
        let mut expected = old;
        expected.queue.entries_max = 5;
        assert_eq!(reloaded.config, expected);
    }

    #[test]
    fn an_emptied_file_changes_nothing() {
        let old = Config {
            data_dir: "/var/lib/node".into(),
            ..Config::default()
        };
        let refused = old.reloaded(&Config::default());
        assert!(matches!(refused, Err(Error::OtherNode)), "{refused:?}");
    }

    #[test]
    fn every_reloaded_setting_exists() {
        let table = Config::default().table();
        for key in RELOADED {
            let (section, name) = key.split_once('.').expect("a section");
            assert!(table[section].get(name).is_some(), "{key}");
        }
    }
}
