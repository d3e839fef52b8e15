//! Finds or installs the toolchains for the SDK's packages. A list of strings that a function
//! returns is the start of an `env` command line.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};

use crate::system_packages::{ensure_command, is_root};
use crate::workspace::{Workspace, output, run};

pub(super) const WINDOWS_TARGET: &str = "x86_64-pc-windows-gnu";
const WINDOWS_COMPILER: &str = "x86_64-w64-mingw32-gcc";
const DOTNET_SETTINGS: [&str; 3] = [
    "DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1",
    "DOTNET_CLI_TELEMETRY_OPTOUT=1",
    "DOTNET_NOLOGO=1",
];

/// Marks an error after which a build of all targets skips this one. Holds advice for the user.
#[derive(Debug)]
pub(super) struct MissingToolchain(pub(super) &'static str);

impl fmt::Display for MissingToolchain {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
    }
}

/// Returns UniFFI's generator, in the version that the library uses.
pub(super) fn bindgen(workspace: &Workspace) -> Result<PathBuf> {
    let version = workspace.locked_version("uniffi")?;
    let root = workspace.target.join("tools");
    let mut install = workspace.cargo();
    install.args(["install", "--locked", "--debug", "uniffi", "--features=cli"]);
    run(install.args(["--version", &version, "--root"]).arg(&root))?;
    Ok(root.join("bin/uniffi-bindgen"))
}

pub(super) fn kotlin_home(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(home) = std::env::var_os("KOTLIN_HOME") {
        return Ok(home.into());
    }
    conda(
        workspace,
        "kotlin",
        "--no-deps kotlin=2.3.20",
        "libexec/kotlin",
    )
    .context(MissingToolchain(
        "set KOTLIN_HOME to a Kotlin 2 compiler, or install micromamba",
    ))
}

pub(super) fn dotnet(workspace: &Workspace) -> Result<Vec<String>> {
    let program = if major_version("dotnet") >= Some(10) {
        "dotnet".into()
    } else {
        conda(workspace, "dotnet", "dotnet-sdk=10", "lib/dotnet/dotnet")
            .context(MissingToolchain("install the .NET 10 SDK or micromamba"))?
    };
    Ok(DOTNET_SETTINGS
        .into_iter()
        .map(str::to_owned)
        .chain([program.display().to_string()])
        .collect())
}

pub(super) fn dotnet_under_wine(workspace: &Workspace) -> Result<Vec<String>> {
    const ADVICE: MissingToolchain = MissingToolchain(
        "the package is built, but its example needs micromamba, and Wine 10 or root on Debian",
    );
    let packages = "--platform win-64 --no-deps dotnet-runtime=10.0.0";
    let program =
        conda(workspace, "dotnet-windows", packages, "dotnet/dotnet.exe").context(ADVICE)?;
    let mut words = if major_version("wine") >= Some(10) {
        Vec::new()
    } else {
        debian_13(workspace, "wine wine64").context(ADVICE)?
    };
    words.push(format!(
        "WINEPREFIX={}",
        workspace.target.join("tools/wine").display()
    ));
    words.extend(["WINEDEBUG=-all", "wine", &program.to_string_lossy()].map(str::to_owned));
    Ok(words)
}

/// Returns the prefix for running `swift` and the programs that it builds.
pub(super) fn swift_prefix(workspace: &Workspace) -> Result<Vec<String>> {
    if major_version("swiftc").is_some() {
        return Ok(Vec::new());
    }
    debian_13(
        workspace,
        "swiftlang swiftlang-dev libc6-dev libstdc++-14-dev",
    )
    .context(MissingToolchain(
        "install Swift, or run this as root on Debian",
    ))
}

pub(super) fn cargo_build_for_windows(workspace: &Workspace) -> Result<Command> {
    ensure_command(
        WINDOWS_COMPILER,
        &["--version"],
        "gcc-mingw-w64-x86-64-win32",
    )
    .context(MissingToolchain("install MinGW-w64"))?;
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--target", WINDOWS_TARGET]);
    let libraries =
        output(Command::new("rustc").args(["--print=target-libdir", "--target", WINDOWS_TARGET]))?;
    if Path::new(libraries.trim()).exists() {
        return Ok(cargo);
    }
    println!("warning: building the standard library with unstable options, for tests only");
    println!("for a release, run `rustup target add {WINDOWS_TARGET}` first");
    let version = output(Command::new("rustc").arg("--version"))?;
    let version = version.split(' ').nth(1).unwrap_or_default();
    let source = conda(
        workspace,
        &format!("rust-src-{version}"),
        &format!("--no-deps rust-src={version}"),
        "lib/rustlib/src/rust/library",
    )
    .context(MissingToolchain("add the Windows target with rustup"))?;
    // The linker expects these startup objects, which are empty on x86-64.
    let objects = workspace.target.join("tools/windows-startup");
    fs::create_dir_all(&objects)?;
    for name in ["rsbegin.o", "rsend.o"] {
        run(Command::new(WINDOWS_COMPILER)
            .args(["-c", "-xc", "/dev/null", "-o"])
            .arg(objects.join(name)))?;
    }
    cargo
        .arg("-Zbuild-std")
        .env("RUSTC_BOOTSTRAP", "1")
        .env("__CARGO_TESTS_ONLY_SRC_ROOT", source);
    cargo.env(
        "CARGO_ENCODED_RUSTFLAGS",
        format!("-Lnative={}", objects.display()),
    );
    Ok(cargo)
}

/// Returns a path in a conda-forge environment, which is created unless that path exists.
fn conda(workspace: &Workspace, name: &str, arguments: &str, path: &str) -> Result<PathBuf> {
    let prefix = workspace.target.join("tools").join(name);
    if !prefix.join(path).exists() {
        crate::conda::create(&prefix, &arguments.split(' ').collect::<Vec<_>>())?;
    }
    Ok(prefix.join(path))
}

/// Installs packages into a Debian 13 tree, because Debian 12 has no Swift and too old a Wine.
fn debian_13(workspace: &Workspace, packages: &str) -> Result<Vec<String>> {
    ensure!(is_root(), "chroot requires root");
    let root = workspace.target.join("tools/trixie");
    if !root.exists() {
        ensure_command("debootstrap", &["--version"], "debootstrap")?;
        let partial = root.with_extension("partial");
        run(Command::new("unshare")
            .args(["--mount", "debootstrap", "--variant=minbase", "trixie"])
            .arg(&partial))?;
        fs::rename(partial, &root)?;
    }
    let mut install = Command::new("chroot");
    install
        .arg(&root)
        .args(["apt-get", "install", "-qq", "--no-install-recommends"]);
    run(install
        .args(packages.split(' '))
        .env("DEBIAN_FRONTEND", "noninteractive"))?;
    let paths = [
        &workspace.root.join("clients/native/run-in-debian-13.sh"),
        &root,
        &workspace.target,
    ];
    Ok(paths.map(|path| path.display().to_string()).into())
}

fn major_version(program: &str) -> Option<u32> {
    let text = output(Command::new(program).arg("--version")).ok()?;
    text.split(|c: char| !c.is_ascii_digit())
        .find_map(|number| number.parse().ok())
}
