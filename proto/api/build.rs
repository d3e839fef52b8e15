//! Compiles the .proto files without protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=roost");
    let config = || {
        tonic_prost_build::configure()
            .bytes(".")
            // Most messages have none of these.
            .boxed(".roost.v1.Send.relates_to")
            .boxed(".roost.v1.Envelope.relates_to")
            .boxed(".roost.v1.Send.last_removal")
    };
    let compile = |file| protox::compile([file], ["."]);
    config().compile_fds(compile("roost/accounts/v1/accounts.proto")?)?;
    // Only sessions are numerous enough for their buffers to matter. This overwrites the code that
    // the import above has generated.
    config()
        .codec_path("crate::codec::SmallBuffers")
        .compile_fds(compile("roost/v1/messaging.proto")?)?;
    Ok(())
}
