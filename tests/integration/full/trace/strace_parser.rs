//! Parses the output of `strace -f -yy -xx -ttt -T` into system calls.

use std::collections::HashMap;

/// One completed system call.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) name: String,
    /// The file's path, or `TCP:[local->remote]`.
    pub(super) file: String,
    pub(super) data: Vec<u8>,
    pub(super) start_us: u64,
    pub(super) end_us: u64,
    pub(super) succeeded: bool,
}

/// Returns all calls, ordered by start time.
pub(super) fn parse(text: &str) -> Vec<Call> {
    let mut unfinished_calls: HashMap<&str, (u64, String)> = HashMap::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        let Some((thread, start_us, rest)) = parse_prefix(line) else {
            continue;
        };
        if let Some(first_half) = rest.strip_suffix("<unfinished ...>") {
            unfinished_calls.insert(thread, (start_us, first_half.to_owned()));
        } else if let Some((_, end)) = rest
            .strip_prefix("<... ")
            .and_then(|rest| rest.split_once(" resumed>"))
        {
            if let Some((start_us, first_half)) = unfinished_calls.remove(thread) {
                calls.extend(parse_call(start_us, &(first_half + end)));
            }
        } else {
            calls.extend(parse_call(start_us, rest));
        }
    }
    calls.sort_by_key(|call| call.start_us);
    calls
}

fn parse_prefix(line: &str) -> Option<(&str, u64, &str)> {
    let (thread, rest) = line.split_once(' ')?;
    let (time, rest) = rest.trim_start().split_once(' ')?;
    let (seconds, micros) = time.split_once('.')?;
    let start_us = seconds.parse::<u64>().ok()? * 1_000_000 + micros.parse::<u64>().ok()?;
    Some((thread, start_us, rest))
}

fn parse_call(start_us: u64, text: &str) -> Option<Call> {
    let (name, rest) = text.split_once('(')?;
    let (arguments, result) = rest.rsplit_once(") ")?;
    let result = result.trim_start().strip_prefix("= ")?;
    let (value, duration) = result.rsplit_once('<')?;
    let duration_us = duration.trim_end().strip_suffix('>')?.replace('.', "");
    let return_value: i64 = value.split_whitespace().next()?.parse().ok()?;
    // Skip peeks, because a later call reads the same data.
    if arguments.contains("MSG_PEEK") {
        return None;
    }
    let file = parse_file(arguments)?;
    let mut data = parse_strings(arguments);
    data.truncate(return_value.max(0) as usize);
    Some(Call {
        name: name.to_owned(),
        file,
        data,
        start_us,
        end_us: start_us + duration_us.parse::<u64>().ok()?,
        succeeded: return_value >= 0,
    })
}

fn parse_file(arguments: &str) -> Option<String> {
    let label = arguments.split_once('<')?.1;
    if label.starts_with("TCP") {
        return Some(label.split_once("]>")?.0.to_owned());
    }
    let label = label.split_once('>')?.0;
    Some(String::from_utf8_lossy(&unescape(label)).into_owned())
}

/// Decodes and concatenates all double-quoted strings.
fn parse_strings(arguments: &str) -> Vec<u8> {
    let strings = arguments.split('"').skip(1).step_by(2);
    strings.flat_map(unescape).collect()
}

/// Decodes escapes such as `\x68\x69`, and ignores all other text.
fn unescape(text: &str) -> Vec<u8> {
    let escapes = text.split("\\x").skip(1);
    escapes
        .filter_map(|escape| u8::from_str_radix(escape.get(..2)?, 16).ok())
        .collect()
}

/// Parses both a plain line and a call that strace split because another thread interrupted it.
#[test]
fn parses_plain_and_interrupted_calls() {
    let text = "\
7 100.000010 sendto(4<TCP:[127.0.0.1:1->127.0.0.1:2]>, \"\\x68\\x69\", 2, 0, NULL, 0) = 2 <0.000003>
7 100.000020 fdatasync(6<\\x2f\\x61> <unfinished ...>
8 100.000021 write(6<\\x2f\\x61>, \"\\x62\\x63\", 2) = 1 <0.000001>
7 100.000040 <... fdatasync resumed>) = 0 <0.000021>
";
    let calls = parse(text);
    let actual: Vec<_> = calls
        .iter()
        .map(|call| {
            (
                call.name.as_str(),
                call.file.as_str(),
                &call.data[..],
                call.end_us - 100_000_000,
            )
        })
        .collect();
    let expected: [(&str, &str, &[u8], u64); 3] = [
        ("sendto", "TCP:[127.0.0.1:1->127.0.0.1:2", b"hi", 13),
        ("fdatasync", "/a", b"", 41),
        ("write", "/a", b"b", 22),
    ];
    assert_eq!(actual, expected);
}
