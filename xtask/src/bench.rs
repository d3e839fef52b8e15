//! `bench`: measures what Roost costs, with the binary of the same name. Everything is optimised as in a release.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::{Workspace, run};
use crate::{demo, packages};

/// The profile of a release, so that the measured build is the shipped one.
const PROFILE: &str = "release";
/// The other systems, and strace, which counts their sync calls: a file, and the Debian package that contains it.
const BASELINE_TOOLS: [(&str, &str); 6] = [
    ("/usr/sbin/nats-server", "nats-server"),
    ("/usr/sbin/nginx", "nginx"),
    ("/usr/sbin/ejabberdctl", "ejabberd"),
    ("/usr/sbin/rabbitmq-server", "rabbitmq-server"),
    ("/usr/bin/prosody", "prosody"),
    ("/usr/bin/strace", "strace"),
];

/// The same for the tools that draw flame graphs.
const FLAME_GRAPH_TOOLS: [(&str, &str); 2] = [
    ("/usr/bin/perf", "linux-perf"),
    (
        "/usr/share/perl5/Devel/NYTProf/flamegraph.pl",
        "libdevel-nytprof-perl",
    ),
];

/// Builds the binaries and measures. The options are those of `bench run`.
///
/// # Errors
///
/// When something does not build or cannot be installed, or a cluster or a generator fails.
pub(crate) fn run_with(workspace: &Workspace, options: &[&str]) -> Result<()> {
    if options.iter().any(|option| option.starts_with("--table")) {
        let binaries = demo::build(workspace, &["bench"], &[])?;
        let mut tables = Command::new(binaries.join("bench"));
        tables.arg("run").args(options);
        return run(tables.current_dir(&workspace.root));
    }
    let tools: &[_] = match options {
        options if options.contains(&"--peers") => &BASELINE_TOOLS,
        options if options.iter().any(|option| option.starts_with("--flame")) => &FLAME_GRAPH_TOOLS,
        _ => &[],
    };
    let missing = tools.iter().filter(|(file, _)| !Path::new(file).exists());
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    packages::install_without_services(&missing)?;
    if options.contains(&"--tls") || options.contains(&"--peers") {
        // It makes the certificate.
        packages::ensure_openssl()?;
    }
    // Only these packages are built, not the whole workspace as elsewhere: features of shared dependencies that only
    // tests need are not shipped.
    let mut build = workspace.cargo();
    build.args(["build", "--locked", "--profile", PROFILE]);
    build.args(["--package", "roost", "--package", "roost-bench"]);
    run(build.args(["--bin", "roost", "--bin", "bench"]))?;
    let binaries = workspace.target.join(PROFILE);
    let mut bench = Command::new(binaries.join("bench"));
    bench
        .arg("run")
        .args(options)
        .env("ROOST_BIN", binaries.join("roost"));
    if !options.contains(&"--data") {
        bench.arg("--data").arg(workspace.target.join("bench-data"));
    }
    run(&mut bench).context("not everything was measured")
}
