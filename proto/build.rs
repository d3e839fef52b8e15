//! Compiles the .proto files without protoc.

use prost::Message as _;

const FILES: &[&str] = &[
    "roost/v1/messaging.proto",
    "roost/accounts/v1/accounts.proto",
    "roost/admin/v1/admin.proto",
    "roost/storage/v1/backup.proto",
    "roost/storage/v1/cluster.proto",
    "roost/storage/v1/command.proto",
    "roost/storage/v1/rows.proto",
    "roost/storage/v1/service.proto",
    "roost/peer/v1/peer.proto",
];

/// The file whose streams are sessions.
const SESSIONS: &str = "roost/v1/messaging.proto";

/// The files that server reflection shows to clients. The others are for links between nodes and for the disk.
const CLIENT_FILES: &[&str] = &[
    "roost/v1/messaging.proto",
    "roost/accounts/v1/accounts.proto",
    "roost/admin/v1/admin.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let clients = protox::compile(CLIENT_FILES, ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("client_descriptors.bin"), clients.encode_to_vec())?;
    let all = protox::compile(FILES, ["proto"])?;
    std::fs::write(out.join("descriptors.bin"), all.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        // Large and rare. Otherwise every message between nodes would have their size.
        .boxed(".roost.peer.v1.ShardResponse.response.cluster")
        .boxed(".roost.peer.v1.ShardRequest.request.signal")
        .boxed(".roost.peer.v1.Push.push.signal")
        // Most messages have none.
        .boxed(".roost.v1.Send.about")
        .boxed(".roost.v1.Envelope.about")
        .boxed(".roost.storage.v1.SendItem.about")
        .boxed(".roost.v1.Send.last_removal")
        .boxed(".roost.storage.v1.SendItem.last_removal")
        // Only services have one.
        .boxed(".roost.storage.v1.User.webhook")
        .compile_fds(all)?;
    // Generates the session code again, with smaller buffers. Only sessions are so numerous that their buffers matter.
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::SmallBuffers")
        .boxed(".roost.v1.Send.about")
        .boxed(".roost.v1.Envelope.about")
        .boxed(".roost.v1.Send.last_removal")
        .compile_fds(protox::compile([SESSIONS], ["proto"])?)?;
    Ok(())
}
