//! Runs the `roost` CLI the way users and scripts do.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_dev_cluster::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::test_cluster::{binary, with_timeout};

/// Default timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Exit code: success.
pub const OK: i32 = 0;
/// Exit code: final rejection.
pub const REJECTED: i32 = 1;
/// Exit code: internal error.
pub const INTERNAL: i32 = 2;
/// Exit code: timeout.
pub const TIMED_OUT: i32 = 4;
/// Exit code: usage error.
pub const USAGE: i32 = 64;
/// Exit code: no server is reachable, or there is no quorum.
pub const UNAVAILABLE: i32 = 69;
/// Exit code: missing or invalid credentials.
pub const CREDENTIALS: i32 = 77;

/// Configuration for invoking `roost`: servers, credentials and admin token.
#[derive(Clone, Debug)]
pub struct Cli {
    binary: PathBuf,
    servers: String,
    admin_servers: String,
    credentials: PathBuf,
    token: Option<PathBuf>,
    ca: Option<PathBuf>,
    env: Vec<(String, String)>,
    timeout: Duration,
}

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    /// The exit code, or -1 if the process was killed by a signal.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Cli {
    /// Creates a CLI that may connect to any node of `cluster`. It stores credentials in
    /// `directory` and uses the cluster's admin token.
    ///
    /// # Errors
    /// Fails if the binary under test is missing.
    pub fn new(cluster: &Cluster, directory: &Path) -> Result<Self> {
        let token = cluster.node(1).admin_token_file();
        Self::from_servers(
            &cluster.client_urls(),
            &cluster.admin_urls(),
            directory,
            token,
        )
    }

    /// Creates a CLI that connects to the given client and admin servers. It stores credentials in
    /// `directory` and uses the given admin token file.
    ///
    /// # Errors
    /// Fails if the binary under test is missing.
    pub fn from_servers(
        servers: &[String],
        admin_servers: &[String],
        directory: &Path,
        token: PathBuf,
    ) -> Result<Self> {
        Ok(Self {
            binary: binary()?,
            servers: servers.join(","),
            admin_servers: admin_servers.join(","),
            credentials: directory.join("credentials"),
            token: Some(token),
            ca: None,
            env: Vec::new(),
            timeout: COMMAND_TIMEOUT,
        })
    }

    /// Returns a copy that runs a different `roost` binary.
    #[must_use]
    pub fn with_binary(&self, binary: PathBuf) -> Self {
        Self {
            binary,
            ..self.clone()
        }
    }

    /// Returns a copy that uses a single server.
    #[must_use]
    pub fn with_server(&self, server: impl Into<String>) -> Self {
        Self {
            servers: server.into(),
            ..self.clone()
        }
    }

    /// Returns a copy that uses a single admin server.
    #[must_use]
    pub fn with_admin_server(&self, admin_server: impl Into<String>) -> Self {
        Self {
            admin_servers: admin_server.into(),
            ..self.clone()
        }
    }

    /// Returns a copy that uses TLS and trusts the certificates in `file`.
    #[must_use]
    pub fn ca(&self, file: PathBuf) -> Self {
        Self {
            ca: Some(file),
            ..self.clone()
        }
    }

    /// Returns a copy with a different admin token file, or none.
    #[must_use]
    pub fn token(&self, token: Option<PathBuf>) -> Self {
        Self {
            token,
            ..self.clone()
        }
    }

    /// Returns a copy with the given environment variables.
    #[must_use]
    pub fn env(&self, env: Vec<(String, String)>) -> Self {
        Self {
            env,
            ..self.clone()
        }
    }

    /// Returns the path of a device's credentials file.
    #[must_use]
    pub fn credentials_file(&self, user: &str, device: &str) -> PathBuf {
        self.credentials.join(user).join(format!("{device}.json"))
    }

    /// Returns the credentials directory.
    #[must_use]
    pub fn credentials(&self) -> &Path {
        &self.credentials
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .args(args)
            // Ignore settings inherited from the environment, and make sure that the CLI cannot
            // find a default token.
            .env_remove("ROOST_SERVER")
            .env_remove("ROOST_ADMIN_TOKEN_FILE")
            .env_remove("ROOST_CA")
            .env("ROOST_SERVER", &self.servers)
            .env("ROOST_ADMIN_SERVER", &self.admin_servers)
            .envs(self.env.iter().cloned())
            .current_dir(self.credentials.parent().unwrap_or(Path::new("/")))
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if needs_credentials(args) {
            command.arg("--credentials").arg(&self.credentials);
        }
        if let Some(ca) = &self.ca {
            command.env("ROOST_CA", ca);
        }
        if let Some(token) = &self.token {
            command.env("ROOST_ADMIN_TOKEN_FILE", OsString::from(token));
        }
        command
    }

    /// Returns a CLI whose commands may run for this long.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// Runs a command to completion.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub async fn run(&self, args: &[&str]) -> Result<Output> {
        let child = self
            .command(args)
            .spawn()
            .context("failed to start roost")?;
        collect_output(child, args.join(" "), self.timeout).await
    }

    /// Runs a command to completion with `input` on its stdin.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub async fn run_with_input(&self, args: &[&str], input: &[u8]) -> Result<Output> {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .spawn()
            .context("failed to start roost")?;
        let mut stdin = child.stdin.take().context("stdin is not piped")?;
        let feed = async move {
            // If the command exits before reading all its input, its exit code reports the failure.
            let _ = stdin.write_all(input).await;
        };
        let (output, ()) =
            futures::join!(collect_output(child, args.join(" "), self.timeout), feed);
        output
    }

    /// Starts an interactive command. Dropping the returned stdin eventually makes it exit.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub fn start_with_input(&self, args: &[&str]) -> Result<(ChildStdin, RunningCommand)> {
        let mut command = self.command(args);
        let mut running = RunningCommand::start(command.stdin(Stdio::piped()), args)?;
        let stdin = running.child.stdin.take();
        Ok((stdin.context("stdin is not piped")?, running))
    }

    /// Starts a command whose output is read while it runs.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub fn start(&self, args: &[&str]) -> Result<RunningCommand> {
        RunningCommand::start(&mut self.command(args), args)
    }
}

/// Whether the command uses or creates device credentials.
fn needs_credentials(args: &[&str]) -> bool {
    matches!(
        args.first(),
        Some(
            &"send"
                | &"listen"
                | &"chat"
                | &"account"
                | &"register"
                | &"unregister"
                | &"device"
                | &"block"
                | &"unblock"
                | &"lock"
                | &"contact"
                | &"group"
                | &"profile"
        )
    )
}

/// Sends SIGINT (Ctrl-C) to a child process.
///
/// # Errors
/// Fails if the process has already exited.
pub fn interrupt(child: &Child) -> Result<()> {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    Ok(kill_process(
        pid.context("the process has exited")?,
        Signal::INT,
    )?)
}

async fn collect_output(mut child: Child, args: String, timeout: Duration) -> Result<Output> {
    let description = format!("`roost {args}` to finish");
    let mut stdout = child.stdout.take().context("stdout is not piped")?;
    let mut stderr = child.stderr.take().context("stderr is not piped")?;
    let mut out = Vec::new();
    let mut err = Vec::new();
    let completion = async {
        let (out, err) = futures::join!(stdout.read_to_end(&mut out), stderr.read_to_end(&mut err));
        out.and(err)?;
        child.wait().await
    };
    let status = with_timeout(timeout, &description, completion).await??;
    Ok(Output {
        code: status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&out).into_owned(),
        stderr: String::from_utf8_lossy(&err).into_owned(),
    })
}

impl Output {
    /// Returns the output if the exit code is `code`.
    ///
    /// # Errors
    /// Fails if the exit code differs. The error includes the full output.
    pub fn expect(self, code: i32) -> Result<Self> {
        ensure!(
            self.code == code,
            "exit code {}, expected {code}\nstdout: {}\nstderr: {}",
            self.code,
            self.stdout,
            self.stderr
        );
        Ok(self)
    }

    /// Parses stdout as JSON, one value per line.
    ///
    /// # Errors
    /// Fails if a line is not valid JSON.
    pub fn json(&self) -> Result<Vec<Value>> {
        let lines = self.stdout.lines();
        lines
            .map(|line| serde_json::from_str(line).with_context(|| format!("invalid JSON: {line}")))
            .collect()
    }
}

/// A running command.
#[derive(Debug)]
pub struct RunningCommand {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    args: String,
}

impl RunningCommand {
    fn start(command: &mut Command, args: &[&str]) -> Result<Self> {
        let mut child = command.spawn().context("failed to start roost")?;
        let stdout = child.stdout.take().context("stdout is not piped")?;
        Ok(Self {
            child,
            lines: BufReader::new(stdout).lines(),
            args: args.join(" "),
        })
    }

    /// Waits for the command to exit and discards its remaining output.
    ///
    /// # Errors
    /// Fails on timeout, or if the command fails.
    pub async fn finish(mut self, timeout: Duration) -> Result<()> {
        // Keep draining stdout; otherwise the command would fail.
        self.child.stdout = Some(self.lines.into_inner().into_inner());
        let description = format!("`roost {}` to exit", self.args);
        let output = with_timeout(timeout, &description, self.child.wait_with_output()).await??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "roost {}: {stderr}", self.args);
        Ok(())
    }

    /// Reads the next line of stdout as JSON.
    ///
    /// # Errors
    /// Fails on timeout, if the line is not valid JSON, or if the command has exited.
    pub async fn json(&mut self, timeout: Duration) -> Result<Value> {
        let description = format!("a line of output from `roost {}`", self.args);
        let line = with_timeout(timeout, &description, self.lines.next_line()).await??;
        let line = line.with_context(|| {
            format!("the command exited while the test was waiting for {description}")
        })?;
        serde_json::from_str(&line).with_context(|| format!("invalid JSON: {line}"))
    }

    /// Reads stdout until the expected line appears.
    ///
    /// # Errors
    /// Fails if the line does not appear. The error includes the output so far.
    pub async fn wait_for_line(&mut self, expected: &str, timeout: Duration) -> Result<()> {
        let description = format!("`roost {}` to print {expected:?}", self.args);
        let mut other_lines = Vec::new();
        let read = async {
            while let Some(line) = self.lines.next_line().await? {
                if line == expected {
                    return Ok::<(), anyhow::Error>(());
                }
                other_lines.push(line);
            }
            bail!("the command exited while the test was waiting for {description}")
        };
        let result = with_timeout(timeout, &description, read).await.flatten();
        result.with_context(|| format!("output so far: {other_lines:?}"))
    }

    /// Sends SIGINT (Ctrl-C).
    ///
    /// # Errors
    /// Fails if the command has already exited.
    pub fn interrupt(&self) -> Result<()> {
        interrupt(&self.child)
    }

    /// Whether the command has exited.
    ///
    /// # Errors
    /// Fails if the process status cannot be queried.
    pub fn has_exited(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Kills the command.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub async fn kill(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }
}
