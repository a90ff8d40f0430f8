//! Reads the lines of standard input on a thread, so that waiting for them does not hold up the producer.

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;
use tokio::sync::mpsc;

/// Input without line breaks must not use up the memory. Consumers refuse a payload above 128 MiB.
const MAX_LINE_BYTES: usize = 128 << 20;

const BUFFER_BYTES: usize = 64 << 10;

/// A line that is not empty, without its line break.
pub(super) struct InputLine {
    /// Counted from 1, including the empty lines.
    pub(super) number: u64,
    pub(super) text: Bytes,
}

struct Lines<R> {
    reader: BufReader<R>,
    count: u64,
}

/// Returns the lines in groups of those that have arrived together. The thread ends with the input or the process.
pub(super) fn standard_input() -> io::Result<mpsc::Receiver<io::Result<Vec<InputLine>>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::Builder::new().name("standard input".to_owned()).spawn(move || {
        let mut lines = Lines::new(io::stdin().lock());
        while let Some(group) = lines.next_group().transpose() {
            let has_failed = group.is_err();
            if sender.blocking_send(group).is_err() || has_failed {
                break;
            }
        }
    })?;
    Ok(receiver)
}

impl<R: Read> Lines<R> {
    fn new(reader: R) -> Self {
        Lines { reader: BufReader::with_capacity(BUFFER_BYTES, reader), count: 0 }
    }

    /// Waits for one line, and adds those that are already buffered. Returns `None` at the end of the input.
    fn next_group(&mut self) -> io::Result<Option<Vec<InputLine>>> {
        let mut group = Vec::new();
        while group.is_empty() || self.reader.buffer().contains(&b'\n') {
            match self.next_line()? {
                Some(text) if text.is_empty() => {}
                Some(text) => group.push(InputLine { number: self.count, text }),
                None => return Ok(None),
            }
        }
        Ok(Some(group))
    }

    fn next_line(&mut self) -> io::Result<Option<Bytes>> {
        let mut line = Vec::new();
        if self.reader.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        self.count += 1;
        if self.count == 1 && matches!(line[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return Err(io::Error::other("it is UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`"));
        }
        // In a line that ends with a line feed, a carriage return is data, as between the segments of HL7.
        if line.split_last().is_some_and(|(last, rest)| *last != b'\n' && rest.contains(&b'\r')) {
            return Err(io::Error::other(format!(
                "from line {} on, lines end in a carriage return (CR) alone: convert them with `tr '\\r' '\\n'`, or add a \
                 line feed to publish them as one message",
                self.count
            )));
        }
        if line.len() > MAX_LINE_BYTES {
            return Err(io::Error::other(format!("line {} is longer than {} MiB", self.count, MAX_LINE_BYTES >> 20)));
        }
        // Windows programs end a line with a carriage return, and may begin a file with a byte order mark.
        line.pop_if(|byte| *byte == b'\n');
        line.pop_if(|byte| *byte == b'\r');
        let mark_bytes = if line.starts_with("\u{feff}".as_bytes()) { 3 } else { 0 };
        Ok(Some(Bytes::from(line).slice(mark_bytes..)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: impl Read) -> Result<Vec<String>, String> {
        let mut lines = Lines::new(input);
        let mut all = Vec::new();
        while let Some(group) = lines.next_group().map_err(|error| error.to_string())? {
            all.extend(group.iter().map(|line| format!("{} {}", line.number, line.text.escape_ascii())));
        }
        Ok(all)
    }

    #[test]
    fn lines_lose_only_their_breaks_and_marks() {
        assert_eq!(read(&b"\xef\xbb\xbfa\r\n\r\n b \n\n\xff"[..]).unwrap(), ["1 a", "3  b ", r"5 \xff"]);
        assert_eq!(read(&b"a\n\n"[..]).unwrap(), ["1 a"]);
        assert!(read(&b""[..]).unwrap().is_empty());
    }

    #[test]
    fn lines_that_end_in_a_carriage_return_alone_are_refused() {
        for (input, line) in [("a\rb\rc\r", 1), ("a\rb", 1), ("title\na\rb\r", 2)] {
            let error = read(input.as_bytes()).unwrap_err();
            assert!(error.starts_with(&format!("from line {line} on, lines end in a carriage return")), "{error}");
        }
        assert!(read(io::repeat(b'\r')).unwrap_err().contains("carriage return"));
        assert_eq!(read(&b"a\rb\r\nc\r"[..]).unwrap(), [r"1 a\rb", "2 c"]);
    }

    #[test]
    fn input_that_is_not_lines_of_text_is_refused() {
        assert!(read(&b"\xff\xfea\0\n\0"[..]).unwrap_err().contains("UTF-16"));
        assert_eq!(read(io::repeat(b'x')).unwrap_err(), "line 1 is longer than 128 MiB");
    }
}
