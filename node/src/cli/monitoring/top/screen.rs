//! Fills a terminal with lines, again and again, and leaves it as it was.

use std::io::{self, Write};

use rustix::termios::tcgetwinsize;

use crate::foreground::terminal::RawTerminal;

/// Another page of the terminal, without a cursor (xterm control sequences).
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// The size of a terminal that does not tell its own.
const USUAL_SIZE: (usize, usize) = (24, 80);

/// The terminal of standard output, until this is dropped.
pub(super) struct Screen {
    /// Keys come one by one, unless standard input is no terminal.
    keys: Option<RawTerminal>,
    /// What is shown.
    page: String,
}

impl Screen {
    pub(super) fn enter() -> io::Result<Self> {
        let keys = RawTerminal::enter(&io::stdin())?;
        let page = String::new();
        let screen = Self { keys, page };
        write(ENTER)?;
        Ok(screen)
    }

    /// Whether keys can be read.
    pub(super) fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// Shows as many of the lines as there is room for.
    pub(super) fn draw(&mut self, text: &str) -> io::Result<()> {
        let size = tcgetwinsize(io::stdout()).map(|size| (size.ws_row.into(), size.ws_col.into()));
        let size = size.ok().filter(|size| *size != (0, 0));
        let page = page(text, size.unwrap_or(USUAL_SIZE));
        if page != self.page {
            write(&page)?;
            self.page = page;
        }
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = write(LEAVE);
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// The lines from the upper left corner on, each cut to the width, and nothing of what was there before. The terminal puts a
/// return before each newline.
fn page(text: &str, (rows, columns): (usize, usize)) -> String {
    let lines = text.lines().take(rows);
    let lines = lines.map(|line| {
        let shown = line.chars().filter(|c| !c.is_control());
        shown
            .take(columns)
            .chain("\x1b[K".chars())
            .collect::<String>()
    });
    format!("\x1b[H{}\x1b[J", lines.collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_fits_the_terminal_and_has_no_sequences_of_its_text() {
        let text = "a long line\n\u{1b}]0;x\u{7}b\nc\nd\n";
        assert_eq!(page(text, (2, 6)), "\x1b[Ha long\x1b[K\n]0;xb\x1b[K\x1b[J");
        assert_eq!(page("", (2, 6)), "\x1b[H\x1b[J");
    }
}
