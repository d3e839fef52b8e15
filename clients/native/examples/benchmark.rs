//! Measures the SDK on Linux with a chat of 100,000 messages. See `docs/build/native-sdk.md`.
//!
//! Arguments: a node's client address, and a credentials file from `roost account add`.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs};

use rand::seq::IndexedRandom as _;
use roost_sdk::{Options, Roost};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const MESSAGES: usize = 100_000;
const IDLE_SECONDS: u32 = 120;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    match &env::args().collect::<Vec<_>>()[1..] {
        [server, credentials] => {
            let directory = tempfile::tempdir()?;
            let path = directory.path().join("store").display().to_string();
            fill(server, credentials, &path).await?;
            // A new process has none of the store in its memory.
            let status = Command::new(env::current_exe()?)
                .args([server, credentials, &path])
                .status()?;
            status
                .success()
                .then_some(())
                .ok_or("the measurement failed".into())
        }
        [server, _, path] => measure(server, path).await,
        _ => Err("usage: benchmark SERVER CREDENTIALS_FILE".into()),
    }
}

async fn open(server: &str, path: &str) -> Result<Roost> {
    let path = path.to_owned();
    let servers = vec![server.to_owned()];
    Ok(Roost::open(Options {
        path,
        servers,
        storage_key: vec![7; 32],
        ..Options::default()
    })
    .await?)
}

/// Sends messages of ten random words to the user's own chat. The store is built in memory.
async fn fill(server: &str, credentials: &str, path: &str) -> Result {
    let directory = tempfile::tempdir_in("/dev/shm")?;
    let source = directory.path().join("store").display().to_string();
    let roost = open(server, &source).await?;
    let user = roost
        .sign_in_with_credentials(fs::read_to_string(credentials)?)
        .await?
        .user;
    let words: Vec<_> = include_str!("../../../docs/reference/protocol.md")
        .split_whitespace()
        .collect();
    for _ in 0..MESSAGES {
        let text = Vec::from_iter(words.sample(&mut rand::rng(), 10).copied()).join(" ");
        roost.send(user.clone(), text, None).await?;
    }
    if !roost.sync(3_600_000).await? {
        return Err("the messages were not sent within an hour".into());
    }
    roost.pause().await?;
    println!("store: {} MB", fs::copy(source, path)? / 1_000_000);
    Ok(fs::File::open(path)?.sync_all()?)
}

async fn measure(server: &str, path: &str) -> Result {
    let started_at = Instant::now();
    let roost = open(server, path).await?;
    let chat = roost.get_chats(Some(50), None, None).await?.remove(0).id;
    println!("open and list the chats: {:.1?}", started_at.elapsed());

    let mut before = None;
    let mut count = 0;
    let mut times = Vec::new();
    for _ in 0..MESSAGES / 50 {
        let started_at = Instant::now();
        let page = roost.get_messages(chat.clone(), 50, before).await?;
        times.push(started_at.elapsed());
        count += page
            .iter()
            .filter(|message| message.message_ref.is_some())
            .count();
        before = Some(page[0].sort_key.clone());
    }
    times.sort();
    let [p50, p99] = [50, 99].map(|percent| times[times.len() * percent / 100]);
    println!("page of 50 out of {count}: p50 {p50:.2?}, p99 {p99:.2?}");
    for query in ["thumbnail", "the", "zq"] {
        let started_at = Instant::now();
        roost.search(query.into(), 50, None).await?;
        println!("search for {query}: {:.1?}", started_at.elapsed());
    }

    roost.sync(60_000).await?;
    let mut active_seconds = 0;
    for _ in 0..IDLE_SECONDS {
        let before = context_switches()?;
        std::thread::sleep(Duration::from_secs(1));
        active_seconds += u32::from(context_switches()? != before);
    }
    println!(
        "{:?} and idle: awake in {active_seconds} of {IDLE_SECONDS} s",
        roost.connection()
    );
    let status = fs::read_to_string("/proc/self/status")?;
    for line in status.lines().filter(|line| {
        ["VmHWM", "VmRSS", "RssAnon"]
            .iter()
            .any(|name| line.starts_with(name))
    }) {
        println!("{line}");
    }
    Ok(())
}

/// Returns the context switch counters of the SDK's threads.
fn context_switches() -> Result<String> {
    let mut counters = String::new();
    for task in fs::read_dir("/proc/self/task")? {
        let status = fs::read_to_string(task?.path().join("status"))?;
        if status.starts_with("Name:\troost") {
            counters.extend(status.lines().filter(|line| line.contains("ctxt_switches")));
        }
    }
    Ok(counters)
}
