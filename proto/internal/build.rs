//! Compiles the .proto files without protoc.

use prost::Message as _;

const INCLUDES: [&str; 2] = ["../internal", "../api"];

const FILES: &[&str] = &[
    "roost/v1/messaging.proto",
    "roost/accounts/v1/accounts.proto",
    "roost/admin/v1/admin.proto",
    "roost/storage/v1/backup.proto",
    "roost/storage/v1/cluster.proto",
    "roost/storage/v1/command.proto",
    "roost/storage/v1/rows.proto",
    "roost/storage/v1/service_account.proto",
    "roost/peer/v1/peer.proto",
];

/// Files exposed to clients through server reflection. The remaining files define the peer protocol
/// and the storage format.
const CLIENT_FILES: &[&str] = &[
    "roost/v1/messaging.proto",
    "roost/accounts/v1/accounts.proto",
    "roost/admin/v1/admin.proto",
];

/// The fields of `User` that are always present.
const USER_PARTS: [&str; 6] = ["queue", "cleanup", "receipts", "push", "history", "owner"];
const LABEL_REQUIRED: i32 = 2;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=roost");
    println!("cargo:rerun-if-changed=../api/roost");
    let client_descriptors = protox::compile(CLIENT_FILES, INCLUDES)?;
    let out_dir = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(
        out_dir.join("client_descriptors.bin"),
        client_descriptors.encode_to_vec(),
    )?;
    let mut all_descriptors = protox::compile(FILES, INCLUDES)?;
    std::fs::write(
        out_dir.join("descriptors.bin"),
        all_descriptors.encode_to_vec(),
    )?;
    // proto3 cannot declare a required field, for which prost generates no `Option`.
    let files = all_descriptors.file.iter_mut();
    let messages = files
        .filter(|file| file.package() == "roost.storage.v1")
        .flat_map(|file| &mut file.message_type);
    for user in messages.filter(|message| message.name() == "User") {
        for part in user
            .field
            .iter_mut()
            .filter(|it| USER_PARTS.contains(&it.name()))
        {
            part.label = Some(LABEL_REQUIRED);
        }
    }
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".roost.peer.v1.FileReport")
        .btree_map(".roost.peer.v1.MediaLookupResponse")
        .btree_map(".roost.storage.v1.FileRecipients")
        .btree_map(".roost.storage.v1.SendItem")
        .extern_path(".roost.v1", "::roost_api::v1")
        .extern_path(".roost.accounts.v1", "::roost_api::accounts")
        // Boxed because they are large and rare, and would otherwise inflate every peer message.
        .boxed(".roost.peer.v1.ShardResponse.response.cluster")
        .boxed(".roost.peer.v1.MediaLookupResponse.media")
        .boxed(".roost.peer.v1.AuthenticateResponse.keys")
        .boxed(".roost.peer.v1.ShardRequest.request.ephemeral")
        .boxed(".roost.peer.v1.Push.push.ephemeral")
        .boxed(".roost.peer.v1.Request.request.upload_shard")
        // Boxed because most messages leave these fields unset.
        .boxed(".roost.storage.v1.SendItem.relates_to")
        .boxed(".roost.storage.v1.SendItem.last_removal")
        .boxed(".roost.storage.v1.SendItem.rejection")
        .boxed(".roost.storage.v1.SendItem.status_of")
        .boxed(".roost.storage.v1.Ack.read")
        // Boxed because it is set only for devices with a push target.
        .boxed(".roost.storage.v1.Device.silent")
        // Boxed because it is set only for service accounts.
        .boxed(".roost.storage.v1.User.webhook")
        .compile_fds(all_descriptors)?;
    Ok(())
}
