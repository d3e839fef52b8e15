//! `image`: builds the container image from `deploy/Containerfile` with buildah, podman or docker.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail};

use crate::chaos::describe_commit;
use crate::workspace::{Workspace, output, run};

/// Build tools with compatible options, each paired with a subcommand that succeeds only if the
/// tool is able to build images.
const TOOLS: [(&str, &str); 3] = [("buildah", "info"), ("podman", "info"), ("docker", "info")];
/// The `--base` value that selects the host's toolchain, and the name of the base image created for
/// it.
const HOST: &str = "host";
const HOST_IMAGE: &str = "localhost/roost-host";
/// Host directories that the compiler needs.
const HOST_DIRECTORIES: [&str; 3] = ["/usr", "/etc", "/var/lib"];

/// Builds the image. `options` are `--base IMAGE`, `--profile PROFILE` and `--tag TAG`.
///
/// # Errors
///
/// Fails if no build tool is available, an option is unknown, or the build fails.
pub(crate) fn build(workspace: &Workspace, options: &[&str]) -> Result<()> {
    let (mut base, mut profile, mut tag) = (None, "release", "roost:dev");
    for option in options.chunks(2) {
        match *option {
            ["--base", image] => base = Some(image),
            ["--profile", name] => profile = name,
            ["--tag", name] => tag = name,
            _ => bail!("unknown option for `image`: {}", option.join(" ")),
        }
    }
    let tool = find_build_tool()?;
    let mut build = Command::new(tool);
    build
        .current_dir(&workspace.root)
        .args(["build", "--file", "deploy/Containerfile", "--tag", tag])
        .args(["--build-arg", &format!("PROFILE={profile}")])
        .args([
            "--build-arg",
            &format!("COMMIT={}", describe_commit(workspace)?.trim()),
        ]);
    match base {
        Some(HOST) => use_host_toolchain(workspace, tool, &mut build)?,
        Some(image) => drop(build.args(["--build-arg", &format!("BASE={image}")])),
        None => {}
    }
    run(build.arg("."))?;
    println!("built {tag}");
    Ok(())
}

fn find_build_tool() -> Result<&'static str> {
    let is_usable =
        |(tool, probe): &&(&'static str, &str)| output(Command::new(tool).arg(probe)).is_ok();
    let entry = TOOLS.iter().find(is_usable);
    let (tool, _) = entry
        .context("no working container build tool found: install buildah, podman or docker")?;
    Ok(tool)
}

/// Configures the build to use this machine's toolchain and target directory by mounting them into
/// an empty image. Useful when no registry provides a base image.
fn use_host_toolchain(workspace: &Workspace, tool: &str, build: &mut Command) -> Result<()> {
    if tool == "docker" {
        bail!(
            "docker cannot mount directories into a build: install buildah or podman, or specify a \
             base image"
        );
    }
    let home = env::var("HOME").context("HOME is not set")?;
    let target = workspace.target.display().to_string();
    let root = workspace.target.join("image-base");
    let variables = format!(
        "HOME={home} PATH={} CARGO_TARGET_DIR={target}",
        env::var("PATH")?
    );
    create_base_context(&root, &variables)
        .with_context(|| format!("failed to create {}", root.display()))?;
    run(Command::new(tool)
        .args(["build", "--tag", HOST_IMAGE])
        .arg(&root))?;
    for directory in HOST_DIRECTORIES.into_iter().chain([home.as_str(), &target]) {
        build.args(["--volume", &format!("{directory}:{directory}")]);
    }
    for base in ["BASE", "WEB_BASE"] {
        build.args(["--build-arg", &format!("{base}={HOST_IMAGE}")]);
    }
    Ok(())
}

fn create_base_context(root: &Path, variables: &str) -> std::io::Result<()> {
    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    fs::create_dir_all(root)?;
    for name in ["bin", "lib", "lib64", "sbin"] {
        symlink(Path::new("usr").join(name), root.join(name))?;
    }
    fs::write(
        root.join("Containerfile"),
        format!("FROM scratch\nCOPY . /\nENV {variables}\n"),
    )
}
