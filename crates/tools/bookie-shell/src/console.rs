//! The shell's output and confirmation prompts.

use std::io::{self, BufRead, Write};

use crate::Failure;

/// The streams to which the shell prints and from which it reads confirmations.
pub struct Console<'a> {
    pub out: &'a mut dyn Write,
    pub input: &'a mut dyn BufRead,
}

impl Console<'_> {
    /// Prints one line.
    pub(crate) fn print_line(&mut self, line: impl AsRef<str>) -> Result<(), Failure> {
        writeln!(self.out, "{}", line.as_ref()).map_err(|source| Failure::Console { source })
    }

    /// Repeats the question until the answer is yes or no. The end of the input counts as no.
    pub(crate) fn confirm(&mut self, question: &str) -> Result<bool, Failure> {
        loop {
            let answer = self.ask(question).map_err(|source| Failure::Console { source })?;
            let Some(answer) = answer else { return Ok(false) };
            match answer.to_ascii_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "n" | "no" => return Ok(false),
                _ => self.print_line(format!("Invalid input: {answer}"))?,
            }
        }
    }

    fn ask(&mut self, question: &str) -> io::Result<Option<String>> {
        write!(self.out, "{question} (Y or N) ")?;
        self.out.flush()?;
        let mut line = String::new();
        let read = self.input.read_line(&mut line)?;
        Ok((read > 0).then(|| line.trim().to_owned()))
    }
}
