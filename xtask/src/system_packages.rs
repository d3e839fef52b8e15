//! System packages needed to build and test Roost.
//!
//! This module checks for files rather than package names, so it does not install anything that is
//! already present. As root on Debian or Ubuntu it installs missing packages; otherwise it prints
//! the command and stops.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

use crate::conda;
use crate::workspace::{output, run};

/// The location of JNA on Debian and Ubuntu.
pub(crate) const JNA_JAR: &str = "/usr/share/java/jna.jar";

/// Minimum major version of Node.js for the web build and the SDK.
const NODE_MAJOR_VERSION: u32 = 26;
/// Versions installed from the npm registry if the system's Node.js is too old.
const NODE_VERSION: &str = "26.15.1";
const NPM_VERSION: &str = "11.21.3";

/// Ensures that libclang and a C++ compiler are installed.
///
/// # Errors
///
/// Fails if a missing package cannot be installed automatically. The message includes the command
/// to run.
pub(crate) fn ensure() -> Result<()> {
    install(&missing_build_packages())?;
    match missing_build_packages().as_slice() {
        [] => Ok(()),
        still_missing => bail!(
            "installed {}, but the files were not found; if they are in a nonstandard location, \
             set LIBCLANG_PATH or CXX",
            still_missing.join(" ")
        ),
    }
}

/// Ensures that the clients, servers and tools of the process tests are installed. None is started
/// as a service.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_test_tools() -> Result<()> {
    ensure_python()?;
    ensure_prometheus()?;
    let commands: [(&str, &str, &[&str]); 6] = [
        ("default-jre-headless", "java", &["--version"]),
        ("go-sendxmpp", "go-sendxmpp", &["--version"]),
        ("mcabber", "mcabber", &["-V"]),
        ("bsdutils", "script", &["--version"]),
        ("openssl", "openssl", &["version"]),
        ("strace", "strace", &["--version"]),
    ];
    let eatmydata = format!("/usr/lib/{}-linux-gnu/libeatmydata.so", env::consts::ARCH);
    let files = [
        ("nginx", "/usr/sbin/nginx"),
        (
            "libnginx-mod-stream",
            "/usr/lib/nginx/modules/ngx_stream_module.so",
        ),
        ("haproxy", "/usr/sbin/haproxy"),
        ("coturn", "/usr/bin/turnserver"),
        ("libeatmydata1", &eatmydata),
    ];
    let commands = commands.map(|(package, command, args)| {
        (package, output(Command::new(command).args(args)).is_ok())
    });
    let files = files.map(|(package, file)| (package, Path::new(file).exists()));
    let packages = commands.into_iter().chain(files);
    let missing = packages.filter_map(|(package, is_present)| (!is_present).then_some(package));
    install_without_services(&missing.collect::<Vec<_>>())
}

/// Ensures that `prometheus` and `promtool` are installed. Does not start the service.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_prometheus() -> Result<()> {
    if output(Command::new("promtool").arg("--version")).is_ok() {
        return Ok(());
    }
    install_without_services(&["prometheus"])
}

/// Ensures that the example tests can create a Python virtual environment. Debian ships the `venv`
/// module in a separate package.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_python() -> Result<()> {
    ensure_command("python3", &["-c", "import ensurepip, venv"], "python3-venv")
}

/// Ensures that a Java runtime and JNA are installed, for the Kotlin bindings.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_java() -> Result<()> {
    if !Path::new(JNA_JAR).exists() {
        install(&["libjna-java"])?;
    }
    ensure_command("java", &["--version"], "default-jre-headless")
}

/// Returns a `PATH` value that provides `node` and `npm`. If the system's Node.js is missing or too
/// old, installs one under `target`: from conda-forge if possible, otherwise from npm.
///
/// # Errors
///
/// Fails if no suitable version is present or can be installed.
pub(crate) fn path_with_node(target: &Path) -> Result<OsString> {
    let path = env::var_os("PATH").unwrap_or_default();
    if has_node() {
        ensure_command("npm", &["--version"], "npm")?;
        return Ok(path);
    }
    let prefix = target.join(format!("nodejs-{NODE_MAJOR_VERSION}"));
    let binaries = prefix.join("bin");
    if !["node", "npm"]
        .iter()
        .all(|name| binaries.join(name).exists())
    {
        install_node(&prefix).with_context(|| {
            format!("failed to install Node.js {NODE_MAJOR_VERSION}; see nodejs.org")
        })?;
    }
    let directories = [binaries].into_iter().chain(env::split_paths(&path));
    Ok(env::join_paths(directories)?)
}

fn install_node(prefix: &Path) -> Result<()> {
    println!(
        "installing Node.js {NODE_MAJOR_VERSION} into {}",
        prefix.display()
    );
    // Discard an incomplete installation.
    let _ = fs::remove_dir_all(prefix);
    if conda::create(prefix, &[&format!("nodejs={NODE_MAJOR_VERSION}")]).is_ok() {
        return Ok(());
    }
    ensure_command("npm", &["--version"], "npm")?;
    let arch = match env::consts::ARCH {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => other,
    };
    let mut npm = Command::new("npm");
    npm.args(["install", "--global", "--ignore-scripts"]);
    npm.args(["--no-audit", "--no-fund", "--no-update-notifier"]);
    npm.arg(format!("node-linux-{arch}@{NODE_VERSION}"));
    // Debian's npm loads its modules from directories that only Debian's Node.js searches.
    npm.arg(format!("npm@{NPM_VERSION}"));
    run(npm.arg("--prefix").arg(prefix))
}

fn has_node() -> bool {
    let version = output(Command::new("node").args(["--print", "process.versions.node"]));
    let version = version.unwrap_or_default();
    let major = version.split('.').next().and_then(|part| part.parse().ok());
    major >= Some(NODE_MAJOR_VERSION)
}

/// Ensures that Chromium, Firefox and WebKit are installed for the web app tests. Returns whether
/// they are available.
///
/// Ubuntu has no deb packages for Chromium and Firefox ESR, so there this returns `false` unless
/// the user has installed both.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_browsers() -> Result<bool> {
    for browser in ["chromium", "firefox-esr"] {
        if is_ubuntu() && output(Command::new(browser).arg("--version")).is_err() {
            return Ok(false);
        }
        ensure_command(browser, &["--version"], browser)?;
    }
    let webkit = [
        ("webkit2gtk-driver", "/usr/bin/WebKitWebDriver"),
        ("xvfb", "/usr/bin/Xvfb"),
    ];
    let missing = webkit.iter().filter(|(_, file)| !Path::new(file).exists());
    install(&missing.map(|(package, _)| *package).collect::<Vec<_>>())?;
    Ok(true)
}

/// Ensures that the `openssl` command is installed. The tests use it to generate certificates.
///
/// # Errors
///
/// See [`ensure`].
pub(crate) fn ensure_openssl() -> Result<()> {
    ensure_command("openssl", &["version"], "openssl")
}

/// Installs `package` unless `command` runs successfully.
pub(crate) fn ensure_command(command: &str, args: &[&str], package: &str) -> Result<()> {
    match output(Command::new(command).args(args)) {
        Ok(_) => Ok(()),
        Err(_) => install(&[package]),
    }
}

/// Installs the given packages, or prints the command to do so.
///
/// # Errors
///
/// Fails if the packages cannot be installed automatically. The message includes the command to
/// run.
pub(crate) fn install(missing: &[&str]) -> Result<()> {
    run_installer(&apt_get_command(missing), missing)
}

/// Like [`install`], but keeps the packages' services from starting, both now and at boot.
///
/// # Errors
///
/// See [`install`].
pub(crate) fn install_without_services(missing: &[&str]) -> Result<()> {
    // Debian runs this script before starting a service. An existing script is left untouched.
    const POLICY: &str = "/usr/sbin/policy-rc.d";
    let mut units = missing.join(" ");
    // Erlang's port mapper (epmd) is also a service. Disable it only if it was not already
    // installed, because other software may depend on it.
    if !Path::new("/usr/bin/epmd").exists() {
        units += " epmd.service epmd.socket";
    }
    let command = format!(
        "if [ ! -e {POLICY} ]; then trap \"rm {POLICY}\" EXIT; trap exit INT TERM; \
         printf \"#!/bin/sh\\nexit 101\\n\" > {POLICY}; chmod 755 {POLICY}; fi; {} && \
         for unit in {units}; do systemctl disable --quiet $unit 2> /dev/null || true; done",
        apt_get_command(missing)
    );
    run_installer(&command, missing)
}

fn apt_get_command(packages: &[&str]) -> String {
    let packages = packages.join(" ");
    format!("apt-get update && apt-get install --no-install-recommends --yes {packages}")
}

fn run_installer(command: &str, missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let packages = missing.join(" ");
    if !is_debian() {
        bail!(
            "missing packages: {packages} (Debian names); install their equivalents and try again"
        );
    }
    if !is_root() {
        bail!("missing packages; run this, then try again:\n\n  sudo sh -c '{command}'\n");
    }
    println!("installing {packages}");
    run(Command::new("sh")
        .args(["-c", command])
        .env("DEBIAN_FRONTEND", "noninteractive"))
}

fn missing_build_packages() -> Vec<&'static str> {
    let mut packages = Vec::new();
    if !has_libclang() {
        packages.push("libclang-dev");
    }
    if compiler().is_err() {
        packages.push("g++");
    }
    // Building the allocator requires make.
    if output(Command::new("make").arg("--version")).is_err() {
        packages.push("make");
    }
    packages
}

/// Returns the C++ compiler's name and version, such as `gcc-12.2.0`.
///
/// # Errors
///
/// Fails if no compiler is installed.
pub(crate) fn compiler() -> Result<String> {
    // The same compiler that RocksDB's build script uses.
    let binary = env::var_os("CXX").unwrap_or_else(|| "c++".into());
    let query = |flag| output(Command::new(&binary).arg(flag).env("LC_ALL", "C"));
    let (kind, flag) = if query("--version")?.contains("clang") {
        ("clang", "-dumpversion")
    } else {
        ("gcc", "-dumpfullversion")
    };
    Ok(format!("{kind}-{}", query(flag)?.trim()))
}

/// Whether libclang and its bundled headers (`stddef.h`) are installed. The bindings generator
/// needs both at run time.
fn has_libclang() -> bool {
    let directories = library_directories();
    let has_library = directories
        .iter()
        .any(|directory| has_entry(directory, is_libclang));
    has_library
        && (env::var_os("BINDGEN_EXTRA_CLANG_ARGS").is_some()
            || directories.iter().any(|dir| has_headers(dir)))
}

/// Returns the directories to search for libclang: `LIBCLANG_PATH` if set, otherwise the standard
/// locations.
fn library_directories() -> Vec<PathBuf> {
    if let Some(path) = env::var_os("LIBCLANG_PATH") {
        let path = PathBuf::from(path);
        let parent = path.parent().map(Path::to_path_buf);
        return [Some(path), parent].into_iter().flatten().collect();
    }
    let mut directories: Vec<PathBuf> = ["/usr/local/lib", "/usr/lib64", "/usr/lib"]
        .map(PathBuf::from)
        .to_vec();
    for directory in entries(Path::new("/usr/lib")) {
        directories.push(directory.join("lib"));
        directories.push(directory);
    }
    directories
}

fn is_libclang(name: &str) -> bool {
    name == "libclang.so"
        || (name.starts_with("libclang.so.")
            || name.starts_with("libclang-") && name.contains(".so"))
            && !name.contains("-cpp")
}

fn has_headers(library_directory: &Path) -> bool {
    entries(&library_directory.join("clang"))
        .iter()
        .any(|version| version.join("include/stddef.h").exists())
}

fn has_entry(directory: &Path, predicate: fn(&str) -> bool) -> bool {
    entries(directory)
        .iter()
        .filter_map(|path| path.file_name())
        .filter_map(OsStr::to_str)
        .any(predicate)
}

/// Returns the entries of `directory`, or an empty list if it cannot be read.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .collect()
}

fn is_ubuntu() -> bool {
    fs::read_to_string("/etc/os-release").is_ok_and(|text| text.contains("ubuntu"))
}

fn is_debian() -> bool {
    Path::new("/etc/debian_version").exists()
}

/// Whether this process may install packages and mount file systems.
pub(crate) fn is_root() -> bool {
    output(Command::new("id").arg("-u")).is_ok_and(|uid| uid.trim() == "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_libclang_from_similar_libraries() {
        assert!(
            [
                "libclang.so",
                "libclang-14.so.1",
                "libclang.so.13",
                "libclang-14.0.6.so"
            ]
            .into_iter()
            .all(is_libclang)
        );
        assert!(
            ![
                "libclang-cpp.so.14",
                "libclangAST.a",
                "libclang.a",
                "libc.so"
            ]
            .into_iter()
            .any(is_libclang)
        );
    }
}
