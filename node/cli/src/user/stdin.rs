//! Reads standard input line by line on a separate thread, so that a blocked read cannot prevent
//! the process from exiting.

use std::io::{self, BufRead, IsTerminal as _};
use std::thread;

use tokio::sync::{mpsc, oneshot};

use crate::exit_code::{Exit, Failure};

/// Maximum number of lines read ahead.
const LINES_MAX: usize = 16;
/// Maximum line length. It exceeds any server's message body limit.
const LINE_BYTES_MAX: usize = 4 << 20;

/// A line without its terminator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    Complete(Vec<u8>),
    /// The line was too long; its bytes were skipped.
    TooLong,
}

/// Returns the lines of standard input. The channel closes at EOF or after an error.
pub(crate) fn lines() -> mpsc::Receiver<io::Result<Line>> {
    let (sender, lines) = mpsc::channel(LINES_MAX);
    thread::spawn(move || {
        let mut input = io::stdin().lock();
        while let Some(line) = read_line(&mut input).transpose() {
            let is_error = line.is_err();
            if sender.blocking_send(line).is_err() || is_error {
                return;
            }
        }
    });
    lines
}

/// Returns the next non-empty line of standard input, trimmed. The prompt is shown only on a
/// terminal, so scripts can supply responses too.
///
/// # Errors
/// Fails if the input has ended or cannot be read, or if the line is too long or not UTF-8.
pub(crate) async fn prompt(label: &str) -> Result<String, Failure> {
    prompt_with(label, |text| {
        if io::stdin().is_terminal() {
            eprint!("{text}");
        }
        read_line(&mut io::stdin().lock())
    })
    .await
}

/// Like [`prompt`], but a terminal does not echo the response.
pub(crate) async fn prompt_secret(label: &str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return prompt(label).await;
    }
    prompt_with(label, |text| match rpassword::prompt_password(text) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        secret => Ok(Some(Line::Complete(secret?.into_bytes()))),
    })
    .await
}

async fn prompt_with(
    label: &str,
    read: fn(&str) -> io::Result<Option<Line>>,
) -> Result<String, Failure> {
    loop {
        let text = format!("{label}: ");
        let (sender, line) = oneshot::channel();
        thread::spawn(move || sender.send(read(&text)));
        let response = match line.await.map_err(io::Error::other).flatten() {
            Ok(Some(Line::Complete(line))) => String::from_utf8(line)
                .map_err(|_| Failure::usage("the input is not valid UTF-8"))?
                .trim()
                .to_owned(),
            Ok(Some(Line::TooLong)) => return Err(Failure::usage("the input line is too long")),
            Ok(None) => {
                let message = format!("unexpected end of input at the prompt: {label}");
                return Err(Failure::new(Exit::Credentials, message));
            }
            Err(error) => {
                let message = format!("failed to read standard input: {error}");
                return Err(Failure::internal(message));
            }
        };
        if !response.is_empty() {
            return Ok(response);
        }
    }
}

fn read_line(input: &mut impl BufRead) -> io::Result<Option<Line>> {
    let mut line = Vec::new();
    let mut too_long = false;
    let mut has_data = false;
    loop {
        let bytes = match input.fill_buf() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            bytes => bytes?,
        };
        let end = bytes.iter().position(|byte| *byte == b'\n');
        let part = &bytes[..end.unwrap_or(bytes.len())];
        has_data |= !bytes.is_empty();
        too_long |= line.len() + part.len() > LINE_BYTES_MAX;
        if !too_long {
            line.extend_from_slice(part);
        }
        let consumed = end.map_or(bytes.len(), |end| end + 1);
        let is_eof = bytes.is_empty();
        input.consume(consumed);
        if end.is_some() || is_eof {
            return Ok(match (has_data, too_long) {
                (false, _) => None,
                (true, true) => Some(Line::TooLong),
                (true, false) => Some(Line::Complete(line)),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(text: &[u8]) -> Vec<Line> {
        let mut input = io::BufReader::with_capacity(3, text);
        std::iter::from_fn(|| read_line(&mut input).expect("in-memory reads cannot fail")).collect()
    }

    fn complete(text: &str) -> Line {
        Line::Complete(text.as_bytes().to_vec())
    }

    #[test]
    fn lines_end_at_newline_or_eof() {
        assert_eq!(read_all(b""), []);
        assert_eq!(
            read_all(b"hello\n\nworld"),
            [complete("hello"), complete(""), complete("world")]
        );
        assert_eq!(read_all(b"a\n"), [complete("a")]);
    }

    #[test]
    fn skips_overlong_line() {
        let mut text = vec![b'x'; LINE_BYTES_MAX + 1];
        text.extend_from_slice(b"\nnext\n");
        assert_eq!(read_all(&text), [Line::TooLong, complete("next")]);
    }
}
