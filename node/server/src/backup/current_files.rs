//! Adds the files to a backup that their shard has gained since its snapshot.
//!
//! Nodes take their checkpoints at slightly different times, so the recipient's snapshot may have a
//! message whose file the sender's snapshot lacks. The upload preceded the message, and all
//! checkpoints precede the copying, so the file is among those that the shard has by then.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::TryStreamExt as _;
use prost::Message as _;
use roost_proto::admin::CurrentFiles;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::{ChangeMedia, DeviceRef, FileList, FileStatus, ManifestFile, Media};

use super::Source;
use super::copy::Retries;

/// Returns the commands that make a restored shard agree with an entry of its file list. The shard
/// rejects those for a late upload if the owner's account is not in the snapshot.
pub(crate) fn restore_commands(file: &ManifestFile) -> impl Iterator<Item = Command> {
    let steps = match (file.status(), file.upload.clone()) {
        (FileStatus::Stored, None) => Vec::new(),
        (FileStatus::Stored, Some(upload)) => vec![
            Step::Begin(Media {
                size: file.size,
                r#type: upload.r#type,
                ttl_ms: upload.ttl_ms,
                ..Media::default()
            }),
            Step::Complete(file.digest.clone()),
            Step::Share(upload.reader),
            Step::Release(DeviceRef {
                user: file.owner.clone(),
                device: upload.device,
            }),
        ],
        (FileStatus::Deleted | FileStatus::Missing | FileStatus::Lost, _) => {
            vec![Step::Delete(true)]
        }
    };
    steps.into_iter().map(|step| {
        Command::ChangeMedia(ChangeMedia {
            user: file.owner.clone(),
            by_device: 0,
            id: file.id.clone(),
            step: Some(step),
        })
    })
}

/// Adds the files that were completed or shared after a snapshot to those that it has. Only the
/// former keep their [`ManifestFile::upload`].
pub(super) async fn with_late_files(
    source: &impl Source,
    selection: CurrentFiles,
    files: Vec<ManifestFile>,
) -> Result<Vec<ManifestFile>> {
    let with_reader = |mut file: ManifestFile| {
        let reader = file.upload.take().unwrap_or_default().reader;
        (file.id.clone(), (reader, file))
    };
    let mut files: BTreeMap<_, _> = files.into_iter().map(with_reader).collect();
    visit_current_files(source, selection, |file| match files.get_mut(&file.id) {
        Some((reader, known)) => {
            let changed = file.upload.filter(|upload| upload.reader != *reader);
            known.upload = changed.or(known.upload.take());
        }
        None => {
            // Its restored row starts out like that of any new upload.
            let file = ManifestFile {
                is_in_bucket: false,
                ..file
            };
            files.insert(file.id.clone(), (String::new(), file));
        }
    })
    .await?;
    Ok(files.into_values().map(|(_, file)| file).collect())
}

/// Calls `visit` at least once with each of the selected files.
pub(super) async fn visit_current_files(
    source: &impl Source,
    selection: CurrentFiles,
    mut visit: impl FnMut(ManifestFile),
) -> Result<()> {
    let mut retries = Retries::default();
    loop {
        let list = async {
            let mut pages = std::pin::pin!(source.read(Part::Files(selection)).await?);
            while let Some(page) = pages.try_next().await? {
                FileList::decode(page)?
                    .files
                    .into_iter()
                    .for_each(&mut visit);
            }
            anyhow::Ok(())
        };
        match list.await {
            Err(error) if retries.allow(&error, 1) => source.warn(&error),
            result => return result,
        }
        Retries::wait().await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;
    use futures::{Stream, stream};
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};
    use roost_proto::peer::ListFiles;
    use roost_state::shard::read;
    use roost_state::testing::shard_fixture::{DAY_MS, Shard};

    use super::*;

    impl Source for Shard {
        async fn read(&self, _: Part) -> Result<impl Stream<Item = Result<Bytes>>> {
            let files = files(self);
            Ok(stream::iter([Ok(FileList { files }
                .encode_to_vec()
                .into())]))
        }

        fn warn(&self, _: &anyhow::Error) {}
    }

    fn files(shard: &Shard) -> Vec<ManifestFile> {
        let page = read::files(&shard.reader(), ListFiles::default());
        page.unwrap().files
    }

    fn change_files(shard: &mut Shard, random: &mut SmallRng, count: usize) {
        for _ in 0..count {
            let number = random.random_range(1..8_u8);
            let step = match random.random_range(0..3) {
                0 => Step::Begin(Media {
                    size: number.into(),
                    r#type: "image/png".into(),
                    ttl_ms: DAY_MS,
                    ..Media::default()
                }),
                1 => Step::Complete(vec![number; 32].into()),
                _ => Step::Share("bob".into()),
            };
            shard.apply_one(Command::ChangeMedia(ChangeMedia {
                user: "alice".into(),
                by_device: 1,
                id: number.to_string(),
                step: Some(step),
            }));
        }
    }

    /// Until the copying starts, another shard's snapshot could gain a message with any such file.
    #[tokio::test]
    async fn restored_shard_has_every_file_that_was_uploaded_before_it_was_copied() {
        for seed in (0..40).map(|run| roost_state::testing::seed().wrapping_add(run)) {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut live = Shard::new();
            change_files(&mut live, &mut random, 20);
            let mut restored = Shard {
                store: live.snapshot(),
                ..Shard::empty()
            };
            change_files(&mut live, &mut random, 20);
            let list = with_late_files(&live, CurrentFiles::default(), files(&restored)).await;
            restored.apply(list.unwrap().iter().flat_map(restore_commands).collect());
            assert_eq!(files(&restored), files(&live), "seed {seed}");
        }
    }
}
