//! Deletes old backups, and the files that only they have named.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};

use super::place::{BACKUPS, FILES, Place, backup_of, contents_object};
use super::read::parts;

/// Keeps the backup `newest`, which was just written, and of the `earlier` ones as many as make `keep` in all. Returns the names of those
/// that are deleted.
///
/// `earlier` were complete when `newest` began. Others stay, or two commands at a time could delete each other's backups.
///
/// # Errors
/// The place does not answer, or the list of contents of a backup that stays cannot be read. Then its files are not known, and none is
/// deleted.
pub async fn prune(
    place: &Place,
    newest: &str,
    earlier: &[String],
    keep: usize,
) -> Result<Vec<String>> {
    let objects = place.list(BACKUPS).await?;
    let names: BTreeSet<&str> = objects.iter().map(|object| backup_of(object)).collect();
    let (complete, unfinished): (Vec<&str>, Vec<&str>) = names
        .into_iter()
        .partition(|name| objects.contains(&contents_object(name)));
    let (mut others, mut kept): (Vec<&str>, Vec<&str>) = complete
        .into_iter()
        .partition(|name| *name != newest && earlier.iter().any(|it| it == name));
    kept.extend(others.split_off(others.len().saturating_sub(keep.saturating_sub(1))));
    // One that has begun later may still be written.
    let (running, given_up): (Vec<&str>, Vec<&str>) =
        unfinished.into_iter().partition(|name| *name > newest);

    // Without its list, a backup that is half deleted does not pass for a complete one.
    for name in &others {
        place.delete(&contents_object(name)).await?;
    }
    let is_over = |name: &str| others.contains(&name) || given_up.contains(&name);
    for object in objects.iter().filter(|object| is_over(backup_of(object))) {
        place.delete(object).await?;
    }
    if running.is_empty() {
        let mut unused = place.list(FILES).await?;
        for name in kept {
            for (object, _) in parts(name, &place.contents(name).await?) {
                unused.remove(&object);
            }
        }
        for object in unused {
            place.delete(&object).await?;
        }
    }
    place
        .delete_abandoned()
        .context("cannot delete half-written parts")?;
    Ok(others.into_iter().map(str::to_owned).collect())
}
