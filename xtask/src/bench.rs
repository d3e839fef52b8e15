//! `bench`: runs the benchmarks through the `bench` binary. Everything is built with release
//! optimizations, except for the soak, which needs a failpoint to advance the nodes' clocks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::{Profile, Workspace, run};
use crate::{system_packages, web};

/// The baseline systems, and strace to count their sync calls. Each entry is a file path and the
/// Debian package that provides it.
const BASELINE_TOOLS: [(&str, &str); 3] = [
    ("/usr/sbin/ejabberdctl", "ejabberd"),
    ("/usr/sbin/rabbitmq-server", "rabbitmq-server"),
    ("/usr/bin/strace", "strace"),
];

/// Tools that render flame graphs. Each entry is a file and the Debian package that provides it.
const FLAME_GRAPH_TOOLS: [(&str, &str); 2] = [
    ("/usr/bin/perf", "linux-perf"),
    (
        "/usr/share/perl5/Devel/NYTProf/flamegraph.pl",
        "libdevel-nytprof-perl",
    ),
];

/// Builds the binaries and runs the benchmarks. `options` are passed to `bench run`.
///
/// # Errors
///
/// Fails if a build or installation fails, or if a cluster or load generator fails.
pub(crate) fn run_with(workspace: &Workspace, options: &[&str]) -> Result<()> {
    if options.iter().any(|option| option.starts_with("--table")) {
        let binaries = workspace.prepare(Profile::Dev)?.build(&["bench"])?;
        let mut tables = Command::new(binaries.join("bench"));
        tables.arg("run").args(options);
        return run(tables.current_dir(&workspace.root));
    }
    let tools: &[_] = match options {
        options if options.contains(&"--baselines") => &BASELINE_TOOLS,
        options if options.iter().any(|it| it.ends_with("ejabberd")) => &BASELINE_TOOLS,
        options if options.iter().any(|option| option.starts_with("--flame")) => &FLAME_GRAPH_TOOLS,
        _ => &[],
    };
    let missing_packages = tools.iter().filter(|(file, _)| !Path::new(file).exists());
    let missing_packages: Vec<&str> = missing_packages.map(|(_, package)| *package).collect();
    system_packages::install_without_services(&missing_packages)?;
    if options.contains(&"--tls") {
        // OpenSSL generates the certificate.
        system_packages::ensure_openssl()?;
    }
    let binaries = if options.contains(&"soak") || options.contains(&"--scenario=soak") {
        workspace
            .prepare(Profile::Fast)?
            .build(&["roost", "bench"])?
    } else {
        let release = workspace.prepare(Profile::Release)?;
        let mut build = release.compile("build");
        run(build.args(["--package=roost-bench", "--bin=roost", "--bin=bench"]))?;
        release.binaries()
    };
    let mut bench = Command::new(binaries.join("bench"));
    bench
        .arg("run")
        .args(options)
        .env("ROOST_BIN", binaries.join("roost"));
    if !options.contains(&"--data") {
        bench.arg("--data").arg(workspace.target.join("bench-data"));
    }
    run(&mut bench).context("some benchmarks did not complete")
}

/// Measures sending in Chromium, with and without encryption.
///
/// # Errors
///
/// Fails if a build fails, or a message is not sent.
pub(crate) fn encryption(workspace: &Workspace) -> Result<()> {
    system_packages::ensure_browsers()?;
    // The browser's time is what counts, so the nodes need no release build.
    let roost = workspace.prepare(Profile::Fast)?.build_roost()?;
    let mut node = web::command(workspace, "node")?;
    node.args(["--no-warnings", "bench/browser/encryption.mjs"]);
    run(node.arg(roost).arg(web::build(workspace)?))
}
