//! Compiles the .proto files without protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=roost");
    let config = || {
        tonic_prost_build::configure()
            .bytes(".")
            .btree_map(".roost.v1.Send")
            .btree_map(".roost.accounts.v1.ChatKeys")
            // Boxed because most messages leave these fields unset.
            .boxed(".roost.v1.Send.relates_to")
            .boxed(".roost.v1.Envelope.relates_to")
            .boxed(".roost.v1.Send.last_removal")
    };
    let compile = |file| protox::compile([file], ["."]);
    config().compile_fds(compile("roost/accounts/v1/accounts.proto")?)?;
    config().compile_fds(compile("roost/history/v1/history.proto")?)?;
    // Buffer size matters only for sessions, because there are so many of them. This overwrites the
    // code that the previous calls generated for the imported `messaging.proto`.
    config()
        .codec_path("crate::codec::SmallBuffers")
        .compile_fds(compile("roost/v1/messaging.proto")?)?;
    Ok(())
}
