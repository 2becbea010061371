//! Opens a URL that contains a secret in the user's browser.
//!
//! Every user of the machine can read a command line. So the browser gets the address of a redirect, which only this
//! user's connections can follow.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use godwit_system::own_user::OwnPort;
use godwit_system::random;

/// Browsers open spare connections on which they send nothing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REQUEST_BYTES: u64 = 64 << 10;

/// Opens `url`, if this is a desktop and the user is not root. If that fails, the user opens the URL that was printed.
pub(crate) fn open(url: &str) {
    let has_desktop = ["WAYLAND_DISPLAY", "DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    if !has_desktop || rustix::process::geteuid().is_root() {
        return;
    }
    let Some(redirect) = redirect_once(url) else {
        return;
    };
    let opened = Command::new("xdg-open")
        .arg(redirect)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Ctrl-C stops the server, and not a browser that was started for it.
        .process_group(0)
        .spawn();
    if let Ok(mut browser) = opened {
        thread::spawn(move || browser.wait());
    }
}

/// Returns a URL that redirects one request of this user to `target`.
fn redirect_once(target: &str) -> Option<String> {
    let port = OwnPort::bind([0]).ok()?;
    // Web pages also connect as this user, but they cannot read command lines.
    let path = format!("/{:032x}", u128::from_le_bytes(random::bytes().ok()?));
    let url = format!("http://{}{path}", port.address());
    let target = target.to_owned();
    thread::spawn(move || {
        while let Ok(connection) = port.accept() {
            if connection.is_some_and(|own| redirect(&own, &path, &target).is_ok()) {
                break;
            }
        }
    });
    Some(url)
}

fn redirect(mut connection: &TcpStream, path: &str, target: &str) -> io::Result<()> {
    connection.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut lines = BufReader::new(connection.take(MAX_REQUEST_BYTES)).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    // Closing a connection with unread headers would reset it before the browser has read the response.
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    if !request.starts_with(&format!("GET {path} ")) {
        return Err(io::ErrorKind::NotFound.into());
    }
    let headers = "Cache-Control: no-store\r\nContent-Length: 0\r\nConnection: close";
    let response = format!("HTTP/1.1 303 See Other\r\nLocation: {target}\r\n{headers}\r\n\r\n");
    connection.write_all(response.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_is_not_in_the_url_and_is_sent_once_for_the_right_path() {
        let target = "http://127.0.0.1:1/#token=secret";
        let url = redirect_once(target).unwrap();
        assert!(!url.contains("secret"), "{url}");
        let (address, path) = url["http://".len()..].split_once('/').unwrap();
        let get = |path: &str| -> io::Result<String> {
            let mut connection = TcpStream::connect(address)?;
            connection.set_read_timeout(Some(Duration::from_secs(30)))?;
            connection.write_all(format!("GET /{path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())?;
            io::read_to_string(connection)
        };
        assert_eq!(get("other").unwrap(), "");
        assert!(
            get(path)
                .unwrap()
                .contains(&format!("Location: {target}\r\n"))
        );
        assert!(!get(path).unwrap_or_default().contains("secret"));
    }
}
