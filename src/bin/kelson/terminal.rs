//! A terminal that shows a picture instead of lines, drawn anew until somebody has seen enough: for `top` and `ctl … --watch`.

use std::io::{self, IsTerminal, Read};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::args::{ExitError, print};
use crate::process::signals;

/// To another screen without a cursor, and back.
const BEGIN: &str = "\x1b[?1049h\x1b[?25l";
const END: &str = "\x1b[?25h\x1b[?1049l";
/// What a mark on letters begins and ends with; it takes no room.
const MARK: [char; 2] = ['\x1b', 'm'];

/// The terminal while it is drawn on; dropped, it is as before.
pub struct Screen(Option<Termios>);

impl Screen {
    /// Takes the terminal.
    pub fn open() -> Result<Self, ExitError> {
        let usual = tcgetattr(io::stdin()).ok();
        if let Some(usual) = &usual {
            let mut letters = usual.clone();
            letters.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON);
            tcsetattr(io::stdin(), OptionalActions::Now, &letters).map_err(ExitError::error)?;
        }
        print(BEGIN)?;
        Ok(Self(usual))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // A terminal that is gone needs nothing.
        drop(print(END));
        if let Some(usual) = &self.0 {
            let _is_restored = tcsetattr(io::stdin(), OptionalActions::Now, usual).is_ok();
        }
    }
}

/// Returns when somebody types `q`, or asks the program to end; that may be before anybody waits for it.
pub fn left() -> impl Future<Output = ()> {
    let asked = signals::asked();
    async {
        tokio::select! {
            _ = asked => {}
            () = asked_by_key() => {}
        }
    }
}

async fn asked_by_key() {
    let is_other = |byte: &io::Result<u8>| !matches!(byte, Ok(b'q' | b'Q') | Err(_));
    let typed = move || io::stdin().lock().bytes().take_while(is_other).count();
    if !io::stdin().is_terminal() || tokio::task::spawn_blocking(typed).await.is_err() {
        std::future::pending().await
    }
}

/// Columns and rows of the terminal.
pub fn size() -> [usize; 2] {
    usual_where_unknown(tcgetwinsize(io::stdout()).map_or([0, 0], |size| [size.ws_col.into(), size.ws_row.into()]))
}

/// A terminal on a serial line says 0, for nobody has told it.
fn usual_where_unknown([columns, rows]: [usize; 2]) -> [usize; 2] {
    [(columns, 80), (rows, 24)].map(|(told, usual)| if told == 0 { usual } else { told })
}

/// As much of a frame as there is room for, written over the one before.
pub fn fit(frame: &str, [columns, rows]: [usize; 2]) -> String {
    let lines: Vec<_> = frame.lines().take(rows).map(|line| format!("{}\x1b[K", cut(line, columns))).collect();
    format!("\x1b[H{}\x1b[J", lines.join("\r\n"))
}

fn cut(line: &str, columns: usize) -> String {
    let (mut room, mut is_in_mark) = (columns, false);
    let fits = |letter: &char| {
        if is_in_mark || *letter == MARK[0] {
            // Also behind the last column, where one may end.
            is_in_mark = *letter != MARK[1];
            return true;
        }
        let fits = room > 0;
        room = room.saturating_sub(1);
        fits
    };
    line.chars().filter(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a serial console the picture was empty.
    #[test]
    fn a_terminal_that_does_not_know_its_size_shows_something() {
        let frame = format!("{}\n", "x".repeat(100)).repeat(30);
        let shown = |size| {
            let text = fit(&frame, usual_where_unknown(size));
            [text.lines().count(), text.lines().next().map_or(0, |line| line.matches('x').count())]
        };
        assert_eq!([shown([0, 0]), shown([90, 0]), shown([20, 10])], [[24, 80], [24, 90], [10, 20]]);
    }

    #[test]
    fn marks_take_no_room_and_end() {
        assert_eq!(cut("a\x1b[7mbcd\x1b[0me", 2), "a\x1b[7mb\x1b[0m");
        assert_eq!(cut("a\x1b[7mb\x1b[0mc", 9), "a\x1b[7mb\x1b[0mc");
    }
}
