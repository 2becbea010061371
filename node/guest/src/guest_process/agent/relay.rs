//! Passes one command of an administrator to the agent (GA-02).

use std::time::{Duration, Instant};

use godwit_proto::process::AgentReply;

use super::{Agent, Channel, DELIMITER, is_noise, printable_text};

/// How long the agent may take to read a command and to respond.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 20 });
/// The channel queues at most 64 KiB.
const PIECE_BYTES: usize = 16 << 10;
const QUEUE_INTERVAL: Duration = Duration::from_micros(200);
const MAX_ERROR_CHARACTERS: usize = 300;

impl<C: Channel> Agent<'_, C> {
    /// `is_present` tells whether the VM still runs in this process.
    pub(crate) fn relay(channel: &C, command: &str, is_present: &dyn Fn() -> bool) -> AgentReply {
        if !is_present() {
            return AgentReply::NotSent;
        }
        if !channel.is_open() {
            return AgentReply::Absent;
        }
        let mut agent = match Agent::synchronize(channel, is_present) {
            Ok(agent) => agent,
            Err(_) if is_present() => return AgentReply::Unresponsive,
            Err(_) => return AgentReply::NotSent,
        };
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        let bytes = [&[DELIMITER], command.as_bytes(), b"\n"].concat();
        for piece in bytes.chunks(PIECE_BYTES) {
            while !channel.send(piece) {
                // The next delimiter discards the incomplete command.
                if Instant::now() >= deadline || !is_present() {
                    return AgentReply::Lost;
                }
                std::thread::sleep(QUEUE_INTERVAL);
            }
        }
        while let Ok(mut response) = agent.receive_while(deadline, is_present) {
            if let Some(value) = response.get_mut("return") {
                return AgentReply::Returned(value.take());
            }
            if !is_noise(&response) {
                let text = printable_text(&response["error"]["desc"], MAX_ERROR_CHARACTERS);
                return AgentReply::Rejected(text);
            }
        }
        AgentReply::Lost
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use serde_json::{Value, json};

    use super::*;

    /// An agent that synchronizes, and then responds to the command.
    #[derive(Default)]
    struct Fake {
        response: &'static str,
        input: RefCell<Vec<u8>>,
        output: RefCell<Vec<u8>>,
        has_command: Cell<bool>,
    }

    impl Channel for Fake {
        fn is_open(&self) -> bool {
            true
        }

        fn send(&self, bytes: &[u8]) -> bool {
            self.input.borrow_mut().extend(bytes);
            if bytes.ends_with(b"\n") {
                let request: Value = serde_json::from_slice(&self.input.take()[1..]).unwrap();
                let id = request["arguments"].get("id");
                self.has_command.set(id.is_none());
                let response =
                    id.map_or(self.response.into(), |id| json!({"return": id}).to_string());
                self.output
                    .borrow_mut()
                    .extend(format!("{response}\n").bytes());
            }
            true
        }

        fn receive(&self, _: Instant) -> Vec<u8> {
            self.output.take()
        }
    }

    #[test]
    fn a_long_command_arrives_whole_and_an_error_is_printable() {
        let command = json!({"execute": "x", "arguments": {"data": "A".repeat(100_000)}});
        for (response, expected) in [
            ("noise\n{\"return\": 3}", AgentReply::Returned(json!(3))),
            (
                r#"{"error": {"desc": "no\u001b[2J way"}}"#,
                AgentReply::Rejected("no[2J way".into()),
            ),
        ] {
            let fake = Fake {
                response,
                ..Fake::default()
            };
            assert_eq!(
                Agent::relay(&fake, &command.to_string(), &|| true),
                expected
            );
        }
    }

    #[test]
    fn a_command_is_reported_as_not_sent_only_if_the_agent_cannot_have_it() {
        let fake = Fake::default();
        assert_eq!(Agent::relay(&fake, "{}", &|| false), AgentReply::NotSent);
        assert!(!fake.has_command.get());
        let leaves = || !fake.has_command.get();
        assert_eq!(Agent::relay(&fake, "{}", &leaves), AgentReply::Lost);
    }
}
