//! The terminal in raw mode: every key goes to the guest, Ctrl-C too.
//!
//! The terminal is restored however the program ends: by the drop of [`RawTerminal`], after signals
//! too (`godwit_system::signals`), or by the panic hook. Only SIGKILL and a crash of the program leave it
//! raw. Output processing stays on, so that lines of Godwit, and of guests that write bare newlines,
//! begin at the left.

use std::io::{self, Stdin};
use std::panic;
use std::sync::{Mutex, Once, PoisonError};

use godwit_system::process_ids;
use rustix::termios::{OptionalActions, OutputModes, Termios, tcgetattr, tcgetpgrp, tcsetattr};

/// The terminal's settings before it was made raw.
static BEFORE: Mutex<Option<Termios>> = Mutex::new(None);

/// Standard input in raw mode, until this is dropped.
#[derive(Debug)]
pub struct RawTerminal(());

impl RawTerminal {
    /// Makes the terminal of `stdin` raw; `None` if `stdin` is not a terminal.
    ///
    /// # Errors
    /// The kernel's error; nothing was changed then.
    pub fn enter(stdin: &Stdin) -> io::Result<Option<Self>> {
        let Ok(before) = tcgetattr(stdin) else {
            return Ok(None);
        };
        restore_on_panic();
        let mut raw = before.clone();
        raw.make_raw();
        raw.output_modes |= before.output_modes & (OutputModes::OPOST | OutputModes::ONLCR);
        // Set before the change, so that the settings can be restored at any moment.
        *BEFORE.lock().unwrap_or_else(PoisonError::into_inner) = Some(before);
        let guard = Self(());
        tcsetattr(stdin, OptionalActions::Now, &raw)?;
        Ok(Some(guard))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        restore();
    }
}

/// Whether this process may read the terminal at `stdin`. A background job that did so would be
/// stopped. True if `stdin` is not a terminal.
#[must_use]
pub fn is_ours(stdin: &Stdin) -> bool {
    tcgetpgrp(stdin).map_or(true, |group| Some(group) == process_ids::group())
}

fn restore() {
    let before = BEFORE.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(before) = before {
        // The terminal may be gone, and an error could not be reported.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &before);
    }
}

fn restore_on_panic() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let next = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            restore();
            next(info);
        }));
    });
}
