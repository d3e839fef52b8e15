//! Builds the OCI image with umoci, which needs neither a container engine nor a base image.
//!
//! The image has the binary, the web app, and this machine's C library and CA certificates. It has
//! no shell or package manager.

use std::env::consts::ARCH;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

use super::{Dist, VERSION, empty_dir, tar};
use crate::licenses;
use crate::system_packages::ensure_command;
use crate::workspace::{output, run};

const USER_ID: u32 = 65532;
/// The Debian packages that the image contains files of.
const SYSTEM_PACKAGES: [&str; 3] = ["libc6", "libgcc-s1", "ca-certificates"];

/// Returns this machine's architecture, as OCI and Debian name it.
pub(super) fn architecture() -> Result<&'static str> {
    match ARCH {
        "x86_64" => Ok("amd64"),
        "aarch64" => Ok("arm64"),
        _ => bail!("releases do not support {ARCH}"),
    }
}

/// Writes the image as an OCI archive with the name `localhost/roost:VERSION`.
pub(super) fn build(dist: &Dist<'_>, staged: &Path) -> Result<()> {
    ensure_command("umoci", &["--version"], "umoci")?;
    let directory = empty_dir(dist.workspace.target.join("release/image"))?;
    write_layer(
        staged,
        &empty_dir(directory.join("root"))?,
        &directory.join("layer.tar"),
    )?;

    let umoci = |args: &[&str]| run(Command::new("umoci").args(args).current_dir(&directory));
    let image = format!("--image=layout:localhost/roost:{VERSION}");
    let label =
        |name: &str, value: &str| format!("--config.label=org.opencontainers.image.{name}={value}");
    umoci(&["init", "--layout=layout"])?;
    umoci(&["new", &image])?;
    umoci(&["raw", "add-layer", &image, "layer.tar"])?;
    umoci(&[
        "config",
        &image,
        "--config.entrypoint=/roost",
        &format!("--config.user={USER_ID}:{USER_ID}"),
        &format!("--architecture={}", architecture()?),
        &label("title", "Roost"),
        &label("version", VERSION),
        &label("revision", &dist.workspace.describe_commit()?),
    ])?;
    umoci(&["gc", "--layout=layout"])?;
    let archive = dist.out.join(format!("roost-{VERSION}-{ARCH}.oci.tar"));
    run(tar(&directory.join("layout"), &archive).args([
        "--create",
        "oci-layout",
        "index.json",
        "blobs",
    ]))
}

fn write_layer(staged: &Path, root: &Path, layer: &Path) -> Result<()> {
    let libraries = output(Command::new("ldd").arg(staged.join("roost")))?;
    let mut copy = Command::new("cp");
    copy.args([
        "-RL",
        "--parents",
        "roost",
        "web",
        licenses::OWN_FILE,
        licenses::THIRD_PARTY_FILE,
    ])
    .args(
        libraries
            .split_whitespace()
            .filter(|word| word.starts_with('/')),
    )
    .args(SYSTEM_PACKAGES.map(|package| format!("/usr/share/doc/{package}/copyright")))
    .arg("/etc/os-release");
    run(copy.arg(root).current_dir(staged))?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;

    // Do not copy this machine's bundle, which includes any locally added authorities.
    let bundle =
        output(Command::new("sh").args(["-c", "cat /usr/share/ca-certificates/mozilla/*.crt"]))?;
    fs::write(
        empty_dir(root.join("etc/ssl/certs"))?.join("ca-certificates.crt"),
        bundle,
    )?;

    // Vulnerability scanners read package versions from this directory.
    let status_dir = empty_dir(root.join("var/lib/dpkg/status.d"))?;
    for package in SYSTEM_PACKAGES {
        let status = output(Command::new("dpkg-query").args(["--status", package]))?;
        fs::write(status_dir.join(package), status)?;
    }
    run(tar(root, layer).args(["--create", "."]))?;

    let writable = ["./tmp", "./var/lib/roost"];
    for path in writable {
        fs::create_dir(root.join(path))?;
    }
    let owner = ["owner", "group"].map(|option| format!("--{option}={USER_ID}"));
    run(tar(root, layer).arg("--append").args(owner).args(writable))
}
