//! Builds the native SDK's packages. Each language's example client is built against its package,
//! and gets a launcher named `chat-TARGET`. The guide's Android and iOS snippets are type-checked.

mod toolchains;

use std::env::consts::{ARCH, DLL_PREFIX, DLL_SUFFIX};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::licenses;
use crate::system_packages::{JNA_JAR, ensure_java, ensure_python};
use crate::workspace::{Workspace, output, run};
use toolchains::{MissingToolchain, WINDOWS_TARGET};

type Target = (&'static str, fn(&Build<'_>) -> Result<()>);

const TARGETS: [Target; 6] = [
    // Every build writes the Gradle module and the Swift package.
    ("sources", |_| Ok(())),
    ("python", python),
    ("kotlin", kotlin),
    ("swift", swift),
    ("csharp", |build| csharp(build, None)),
    ("windows", windows),
];
const CARGO_OPTIONS: [&str; 5] = ["--locked", "--package", "roost-sdk-ffi", "--profile", "sdk"];
const VERSION: &str = env!("CARGO_PKG_VERSION");

struct Build<'a> {
    workspace: &'a Workspace,
    out: PathBuf,
    /// The shared library for this machine.
    library: PathBuf,
}

/// Builds the named targets, or all whose toolchains are available. Returns the output directory.
///
/// # Errors
///
/// Fails if a name is unknown, a named target's toolchain is missing, or a build fails.
pub(crate) fn build(workspace: &Workspace, names: &[&str]) -> Result<PathBuf> {
    let known = TARGETS.map(|(name, _)| name);
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        bail!("unknown target {name}; choose from {}", known.join(", "));
    }
    let build = Build::prepare(workspace)?;
    for (name, target) in TARGETS
        .iter()
        .filter(|(name, _)| names.is_empty() || names.contains(name))
    {
        match target(&build) {
            Err(error) if names.is_empty() && error.is::<MissingToolchain>() => {
                println!("skipped: {name}; {error}")
            }
            result => result?,
        }
    }
    Ok(build.out)
}

impl<'a> Build<'a> {
    /// Builds the library, and writes the sources of all packages.
    fn prepare(workspace: &'a Workspace) -> Result<Self> {
        run(workspace.cargo().arg("build").args(CARGO_OPTIONS))?;
        let out = workspace.target.join("sdk-packages");
        let name = format!("{DLL_PREFIX}roost_sdk_ffi{DLL_SUFFIX}");
        if out.exists() {
            fs::remove_dir_all(&out)?;
        }
        let build = Self {
            workspace,
            library: out.join("lib").join(&name),
            out,
        };
        build.copy(workspace.target.join("sdk").join(name), "lib")?;
        build.copy("clients/native/ffi/roost.h", "lib")?;
        for package in ["android", "csharp", "python", "swift"] {
            build.copy(format!("clients/native/{package}"), ".")?;
        }
        build.copy("clients/native/kotlin/.", "android/src/main/kotlin/roost")?;
        let sources = licenses::crates(workspace, "roost-sdk-ffi")?;
        for directory in [
            "android/src/main/resources/META-INF/roost-sdk",
            "csharp",
            "kotlin/META-INF/roost-sdk",
            "lib",
            "python",
            "swift",
        ] {
            licenses::write(workspace, &sources, &build.out.join(directory))?;
        }
        let bindgen = toolchains::bindgen(workspace)?;
        for (language, directory) in [
            ("kotlin", "android/src/main/kotlin"),
            ("python", "python/roost_sdk"),
            ("swift", "swift/Sources/RoostSDK"),
        ] {
            let mut generate = Command::new(&bindgen);
            generate.args([
                "generate",
                "--no-format",
                "--language",
                language,
                "--out-dir",
            ]);
            run(generate
                .arg(build.out.join(directory))
                .arg(&build.library)
                .current_dir(&workspace.root))?;
        }
        let swift = build.out.join("swift/Sources");
        fs::rename(
            swift.join("RoostSDK/RoostSDKFFI.h"),
            swift.join("RoostSDKFFI/RoostSDKFFI.h"),
        )?;
        fs::remove_file(swift.join("RoostSDK/RoostSDKFFI.modulemap"))?;
        strip("strip", &build.library)?;
        Ok(build)
    }

    /// Copies a file or directory of the checkout into a directory of the output.
    fn copy(&self, source: impl AsRef<Path>, directory: &str) -> Result<()> {
        fs::create_dir_all(self.out.join(directory))?;
        run(self
            .command(&["cp", "-RL"])
            .arg(self.workspace.root.join(source))
            .arg(directory))
    }

    /// Returns a command that runs in the output directory.
    fn command(&self, words: &[impl AsRef<str>]) -> Command {
        let mut command = Command::new("env");
        command
            .args(words.iter().map(AsRef::as_ref))
            .current_dir(&self.out);
        command
    }

    fn path(&self, relative: &str) -> String {
        self.out.join(relative).display().to_string()
    }

    /// Writes the guide's code block in `language` to a file, and returns the file's path.
    fn extract_snippet(&self, language: &str, name: &str) -> Result<PathBuf> {
        let guide = fs::read_to_string(self.workspace.root.join("docs/build/native-sdk.md"))?;
        let (snippet, _) = guide
            .split_once(&format!("```{language}\n"))
            .and_then(|(_, rest)| rest.split_once("```"))
            .with_context(|| format!("the guide has no {language} snippet"))?;
        let path = self.out.join("snippets").join(name);
        fs::create_dir_all(self.out.join("snippets"))?;
        fs::write(&path, snippet)?;
        Ok(path)
    }

    fn write_launcher(&self, name: &str, words: &[String]) -> Result<()> {
        let words: Vec<_> = words
            .iter()
            .map(|word| format!("'{}'", word.replace('\'', r"'\''")))
            .collect();
        let path = self.out.join(format!("chat-{name}"));
        fs::write(
            &path,
            format!("#!/bin/sh\nexec env {} \"$@\"\n", words.join(" ")),
        )?;
        Ok(fs::set_permissions(
            path,
            fs::Permissions::from_mode(0o755),
        )?)
    }
}

fn python(build: &Build<'_>) -> Result<()> {
    ensure_python().context(MissingToolchain("install Python 3.10 or later"))?;
    build.copy(&build.library, "python/roost_sdk")?;
    build.copy("docs/examples/python/chat.py", "python-example")?;
    run(&mut build.command(&["python3", "-m", "venv", "python-example"]))?;
    let pip = || build.command(&["python-example/bin/pip", "--quiet"]);
    run(pip()
        .args(["wheel", "--use-pep517", "./python"])
        .env("ROOST_VERSION", VERSION))?;
    run(pip().args([
        "install",
        "--pre",
        "--no-index",
        "--find-links",
        ".",
        "roost-sdk",
    ]))?;
    build.write_launcher(
        "python",
        &["python-example/bin/python", "python-example/chat.py"].map(|path| build.path(path)),
    )
}

fn kotlin(build: &Build<'_>) -> Result<()> {
    ensure_java()
        .and_then(|()| ensure_python())
        .context(MissingToolchain("install Java, JNA and Python"))?;
    let home = toolchains::kotlin_home(build.workspace)?;
    let jars = [
        JNA_JAR.into(),
        home.join("lib/kotlin-stdlib.jar"),
        home.join("lib/kotlinx-coroutines-core-jvm.jar"),
    ];
    jars.iter()
        .try_for_each(|jar| build.copy(jar, "kotlin-example"))?;
    let classpath = std::env::join_paths(jars.into_iter().chain(["kotlin".into()]))?;
    let root = &build.workspace.root;
    let snippet = build.extract_snippet("kotlin", "App.kt")?;
    for (sources, destination) in [
        (vec![build.out.join("android/src/main/kotlin")], "kotlin"),
        (
            vec![root.join("docs/examples/kotlin")],
            "kotlin-example/chat.jar",
        ),
        (
            vec![snippet, root.join("clients/native/stubs/Android.kt")],
            "snippets",
        ),
    ] {
        let mut compile = build.command(&[home.join("bin/kotlinc").display().to_string()]);
        run(compile
            .args(["-nowarn", "-d", destination, "-cp"])
            .arg(&classpath)
            .args(sources))?;
    }
    // JNA loads the library from this directory of the JAR.
    build.copy(
        &build.library,
        &format!("kotlin/linux-{}", ARCH.replace('_', "-")),
    )?;
    run(&mut build.command(&[
        "python3",
        "-m",
        "zipfile",
        "--create",
        "roost-sdk.jar",
        "kotlin/.",
    ]))?;
    let classpath = ["roost-sdk.jar", "kotlin-example/*"]
        .map(|path| build.path(path))
        .join(":");
    build.write_launcher(
        "kotlin",
        &["java", "-cp", &classpath, "ChatKt"].map(str::to_owned),
    )
}

fn swift(build: &Build<'_>) -> Result<()> {
    let prefix = toolchains::swift_prefix(build.workspace)?;
    let libraries = build.path("lib");
    build.copy("docs/examples/swift/.", "swift-example")?;
    let mut compile = build.command(&prefix);
    run(compile.args([
        "swift",
        "build",
        "--package-path",
        "swift-example",
        "-Xlinker",
        &format!("-L{libraries}"),
    ]))?;
    // Apple's SDKs would conflict with the stubs.
    if cfg!(target_os = "linux") {
        build.copy("clients/native/stubs/iOS.swift", "snippets")?;
        run(build
            .command(&prefix)
            .args(["swiftc", "-typecheck", "-parse-as-library"])
            .args(["-I", "swift-example/.build/debug/Modules"])
            .args(["-I", "swift/Sources/RoostSDKFFI"])
            .arg(build.extract_snippet("swift", "App.swift")?)
            .arg(build.out.join("snippets/iOS.swift")))?;
    }
    let program = vec![
        format!("LD_LIBRARY_PATH={libraries}"),
        build.path("swift-example/.build/debug/Chat"),
    ];
    build.write_launcher("swift", &[prefix, program].concat())
}

fn csharp(build: &Build<'_>, windows_library: Option<&Path>) -> Result<()> {
    let dotnet = toolchains::dotnet(build.workspace)?;
    let api = output(
        build
            .workspace
            .cargo()
            .args(["run", "--example", "csharp_api"])
            .args(CARGO_OPTIONS),
    )?;
    fs::write(build.out.join("csharp/Api.cs"), api)?;
    let arch = if ARCH == "aarch64" { "arm64" } else { "x64" };
    build.copy(
        &build.library,
        &format!("csharp/runtimes/linux-{arch}/native"),
    )?;
    windows_library.map_or(Ok(()), |library| {
        build.copy(library, "csharp/runtimes/win-x64/native")
    })?;
    run(build.command(&dotnet).args([
        "pack",
        "csharp",
        "--disable-build-servers",
        "--output",
        ".",
        &format!("-p:Version={VERSION}"),
    ]))?;
    // A package cache of its own keeps the example from using an earlier build of this version.
    let example = if windows_library.is_some() {
        "windows-example"
    } else {
        "csharp-example"
    };
    let path = |name| build.path(&format!("{example}/{name}"));
    build.copy("docs/examples/csharp/.", example)?;
    let mut compile = build.command(&dotnet);
    compile.args([
        "build",
        example,
        "--disable-build-servers",
        "-p:NuGetAudit=false",
    ]);
    run(compile.args([
        "--source",
        &build.path(""),
        "--packages",
        &path("obj/packages"),
        "--output",
        &path("bin"),
    ]))?;
    build.write_launcher("csharp", &[dotnet, vec![path("bin/Chat.dll")]].concat())
}

fn windows(build: &Build<'_>) -> Result<()> {
    run(toolchains::cargo_build_for_windows(build.workspace)?.args(CARGO_OPTIONS))?;
    build.copy(
        build
            .workspace
            .target
            .join(WINDOWS_TARGET)
            .join("sdk/roost_sdk_ffi.dll"),
        "lib",
    )?;
    let library = build.out.join("lib/roost_sdk_ffi.dll");
    strip("x86_64-w64-mingw32-strip", &library)?;
    csharp(build, Some(&library))?;
    let dotnet = toolchains::dotnet_under_wine(build.workspace)?;
    build.write_launcher(
        "windows",
        &[
            dotnet,
            vec![format!("Z:{}", build.path("windows-example/bin/Chat.dll"))],
        ]
        .concat(),
    )
}

fn strip(tool: &str, library: &Path) -> Result<()> {
    run(Command::new(tool).arg("-x").arg(library))?;
    println!(
        "{}: {:.1} MB",
        library.display(),
        fs::metadata(library)?.len() as f64 / 1e6
    );
    Ok(())
}
