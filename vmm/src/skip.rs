//! Reports tests that cannot run on this host.

/// Reports a skipped test, past the test runner's capture of output.
macro_rules! skipped {
    ($($why:tt)*) => {{
        use std::io::Write;
        let thread = std::thread::current();
        let test = thread.name().unwrap_or_default();
        let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {}", format_args!($($why)*));
    }};
}

pub(crate) use skipped;
