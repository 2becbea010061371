//! Talks to `qemu-guest-agent` (BAK-09). The guest may respond with anything, or not at all.

mod lines;
mod relay;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use godwit_proto::api::{GuestAgent, GuestInterface};
use godwit_vmm::guest::AgentChannel;
use serde_json::{Value, json};

use self::lines::Lines;

/// How long an agent may take for a request that does no I/O.
const QUERY_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 300 } else { 3000 });
/// How long the guest may take to flush and freeze its file systems, and again to thaw them.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Resets the agent's parser, and precedes its response to `guest-sync-delimited`. JSON never contains it.
const DELIMITER: u8 = 0xff;
/// How often a wait for a response checks whether the VM has left.
const PRESENCE_INTERVAL: Duration = Duration::from_millis(50);
/// The most interfaces, addresses of each, and characters of a text that are passed on.
const MAX_ITEMS: usize = 64;
/// Precedes the text of an error response.
const REJECTED: &str = "the guest agent reports";

/// What is known about file systems whose thaw is unconfirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Frozen {
    /// A freeze may have completed late, or another process may have frozen them.
    Possibly,
    /// The agent has confirmed the freeze.
    Certainly,
}

impl Frozen {
    /// What an outcome of [`Agent::frozen`] leaves to thaw.
    pub(super) const fn after(outcome: &Result<bool, String>, had_agent: bool) -> Option<Self> {
        match outcome {
            Ok(false) => Some(Self::Certainly),
            Err(_) if had_agent => Some(Self::Possibly),
            _ => None,
        }
    }
}

/// The connection to an agent.
pub(super) trait Channel {
    fn is_open(&self) -> bool;
    fn send(&self, bytes: &[u8]) -> bool;
    fn receive(&self, deadline: Instant) -> Vec<u8>;
}

impl Channel for AgentChannel {
    fn is_open(&self) -> bool {
        self.is_open()
    }

    fn send(&self, bytes: &[u8]) -> bool {
        self.send(bytes)
    }

    fn receive(&self, deadline: Instant) -> Vec<u8> {
        self.receive(deadline)
    }
}

/// A conversation with the agent. There must be only one at a time.
pub(super) struct Agent<'a, C> {
    channel: &'a C,
    lines: Lines,
}

impl<'a, C: Channel> Agent<'a, C> {
    /// Discards what earlier conversations have left, and checks that the agent responds.
    pub(super) fn connect(channel: Option<&'a C>) -> Result<Self, String> {
        let channel = channel
            .ok_or("the VM has no guest agent channel (see `godwit vm set --guest-agent`)")?;
        if !channel.is_open() {
            return Err("qemu-guest-agent is not running in the VM".into());
        }
        Self::synchronize(channel, &|| true)
    }

    fn synchronize(channel: &'a C, is_present: &dyn Fn() -> bool) -> Result<Self, String> {
        let mut agent = Self {
            channel,
            lines: Lines::default(),
        };
        let id = u32::from_le_bytes(godwit_system::random::bytes().map_err(|error| error.message)?);
        agent.send(&json!({"execute": "guest-sync-delimited", "arguments": {"id": id}}))?;
        let deadline = Instant::now() + QUERY_TIMEOUT;
        while agent.receive_while(deadline, is_present)?["return"] != id {}
        Ok(agent)
    }

    /// Runs `act` while the guest's file systems are frozen. If they cannot be, it runs anyway, and the reason is returned.
    /// Otherwise the result tells whether the guest has confirmed the thaw.
    pub(super) fn frozen<T>(
        channel: Option<&'a C>,
        act: impl FnOnce() -> T,
    ) -> (T, Result<bool, String>) {
        let mut agent = match Self::connect(channel) {
            Ok(agent) => agent,
            Err(reason) => return (act(), Err(reason)),
        };
        let frozen = agent
            .call("guest-fsfreeze-freeze", FREEZE_TIMEOUT)
            .and_then(|count| match count.as_u64() {
                Some(1..) => Ok(()),
                _ => Err("the guest has no file system that can be frozen".into()),
            });
        let result = act();
        // Also after a timeout: the agent handles requests in order, so this follows a freeze that completes late. The
        // request is part of the device's state, and so survives a migration.
        let timeout = if frozen.is_ok() {
            QUERY_TIMEOUT
        } else {
            Duration::ZERO
        };
        let mut is_thawed = agent.call("guest-fsfreeze-thaw", timeout).is_ok();
        // An agent that was restarted meanwhile has not received it.
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while frozen.is_ok() && !is_thawed && Instant::now() < deadline {
            std::thread::sleep(RETRY_INTERVAL);
            is_thawed = Self::thaw(channel, Frozen::Certainly);
        }
        (result, frozen.map(|()| is_thawed))
    }

    /// One attempt to thaw. Returns whether the agent has confirmed that nothing is frozen.
    pub(super) fn thaw(channel: Option<&'a C>, frozen: Frozen) -> bool {
        let Ok(mut agent) = Self::connect(channel) else {
            return false;
        };
        // A needless thaw would run the guest's hooks.
        if frozen == Frozen::Possibly {
            match agent.call("guest-fsfreeze-status", QUERY_TIMEOUT) {
                Ok(status) if status == "frozen" => {}
                Ok(_) => return true,
                // An agent that rejects the command does not freeze either.
                Err(reason) => return reason.starts_with(REJECTED),
            }
        }
        agent.call("guest-fsfreeze-thaw", QUERY_TIMEOUT).is_ok()
    }

    /// Asks the guest to power off. The agent sends no response.
    pub(super) fn shut_down(channel: &C) {
        if channel.is_open() {
            // The power button is pressed too.
            let _ = Agent {
                channel,
                lines: Lines::default(),
            }
            .send(&json!({"execute": "guest-shutdown"}));
        }
    }

    pub(super) fn describe(channel: Option<&'a C>) -> GuestAgent {
        let Ok(mut agent) = Self::connect(channel) else {
            return GuestAgent::default();
        };
        let found = agent
            .call("guest-network-get-interfaces", QUERY_TIMEOUT)
            .unwrap_or_default();
        let interfaces = items(&found).map(|interface| {
            let addresses = items(&interface["ip-addresses"])
                .filter_map(|one| one["ip-address"].as_str()?.parse::<IpAddr>().ok());
            GuestInterface {
                name: printable(&interface["name"]),
                mac: printable(&interface["hardware-address"]),
                addresses: addresses
                    .filter(|address| !address.is_loopback())
                    .map(|address| address.to_string())
                    .collect(),
            }
        });
        GuestAgent {
            responding: true,
            interfaces: interfaces
                .filter(|interface| interface.name != "lo")
                .collect(),
        }
    }

    /// The mounted file systems, as the PCI slots of their disks and their mount points.
    pub(super) fn mounts(channel: &'a C) -> Result<Vec<(u8, String)>, String> {
        let found = Self::connect(Some(channel))?.call("guest-get-fsinfo", QUERY_TIMEOUT)?;
        let mounts = found.as_array().into_iter().flatten().flat_map(|mount| {
            let slots = items(&mount["disk"])
                .filter_map(|disk| u8::try_from(disk["pci-controller"]["slot"].as_u64()?).ok());
            slots.map(|slot| (slot, printable(&mount["mountpoint"])))
        });
        // The first one for each slot.
        let mut mounts: Vec<_> = mounts.collect();
        mounts.sort_by_key(|(slot, _)| *slot);
        mounts.dedup_by_key(|(slot, _)| *slot);
        Ok(mounts)
    }

    fn call(&mut self, command: &str, timeout: Duration) -> Result<Value, String> {
        self.send(&json!({"execute": command}))?;
        let deadline = Instant::now() + timeout;
        loop {
            let mut response = self.receive_while(deadline, &|| true)?;
            let is_noise = is_noise(&response);
            match response.get_mut("return") {
                Some(value) => return Ok(value.take()),
                None if is_noise => {}
                None => {
                    return Err(format!(
                        "{REJECTED}: {}",
                        printable(&response["error"]["desc"])
                    ));
                }
            }
        }
    }

    fn send(&self, request: &Value) -> Result<(), String> {
        match self
            .channel
            .send(&[&[DELIMITER], request.to_string().as_bytes(), b"\n"].concat())
        {
            true => Ok(()),
            false => Err("the guest agent does not read its requests".into()),
        }
    }

    /// The next line, or null if it is not a JSON object.
    fn receive_while(
        &mut self,
        deadline: Instant,
        is_present: &dyn Fn() -> bool,
    ) -> Result<Value, String> {
        while Instant::now() < deadline {
            if let Some(line) = self.lines.pop() {
                let parsed = serde_json::from_slice(&line).ok();
                return Ok(parsed.filter(Value::is_object).unwrap_or_default());
            }
            // Checked first, so that what the VM has sent before it left is still read.
            let was_present = is_present();
            let bytes = self
                .channel
                .receive(deadline.min(Instant::now() + PRESENCE_INTERVAL));
            if bytes.is_empty() && !was_present {
                break;
            }
            self.lines.extend(&bytes);
        }
        Err("the guest agent did not respond in time".into())
    }
}

/// Whether a line is no response. The delimiter itself causes a parse error.
fn is_noise(line: &Value) -> bool {
    let error = line["error"]["desc"].as_str();
    line.is_null() || error.is_some_and(|text| text.starts_with("JSON parse error"))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten().take(MAX_ITEMS)
}

fn printable(text: &Value) -> String {
    printable_text(text, MAX_ITEMS * 2)
}

fn printable_text(text: &Value, max_characters: usize) -> String {
    let characters = text.as_str().unwrap_or_default().chars();
    characters
        .filter(|c| *c == ' ' || c.is_ascii_graphic())
        .take(max_characters)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// An agent that gives these responses to freezes and thaws, in order. An empty one is none.
    #[derive(Default)]
    struct Scripted {
        responses: RefCell<Vec<&'static str>>,
        output: RefCell<Vec<u8>>,
        requests: RefCell<Vec<String>>,
    }

    impl Channel for Scripted {
        fn is_open(&self) -> bool {
            true
        }

        fn send(&self, bytes: &[u8]) -> bool {
            let request: Value = serde_json::from_slice(&bytes[1..]).unwrap();
            let command = request["execute"].as_str().unwrap();
            let response = match command
                .strip_prefix("guest-fsfreeze-")
                .or(command.strip_prefix("guest-get-"))
            {
                None => json!({"return": request["arguments"]["id"]}).to_string(),
                Some(verb) => {
                    self.requests.borrow_mut().push(verb.into());
                    self.responses.borrow_mut().remove(0).into()
                }
            };
            self.output
                .borrow_mut()
                .extend(format!("{response}\n").bytes());
            true
        }

        fn receive(&self, _: Instant) -> Vec<u8> {
            std::thread::sleep(Duration::from_millis(1));
            self.output.take()
        }
    }

    #[test]
    fn an_agent_that_does_not_list_its_mounts_is_not_taken_to_have_none() {
        let list = r#"{"return": [{"mountpoint": "/data", "disk": [{"pci-controller": {"slot": 7}}]}, {"disk": 1}]}"#;
        let agent = Scripted {
            responses: vec![list, ""].into(),
            ..Scripted::default()
        };
        assert_eq!(Agent::mounts(&agent), Ok(vec![(7, "/data".into())]));
        assert!(Agent::mounts(&agent).is_err());
    }

    #[test]
    fn only_the_agent_ends_the_attempts_to_thaw() {
        let (frozen, thawed) = (r#"{"return": "frozen"}"#, r#"{"return": "thawed"}"#);
        let (done, error) = (r#"{"return": 1}"#, r#"{"error": {"desc": "no"}}"#);
        for (known, responses, expected) in [
            (Frozen::Certainly, vec![done], true),
            (Frozen::Certainly, vec![error], false),
            (Frozen::Certainly, vec![""], false),
            (Frozen::Possibly, vec![thawed], true),
            (Frozen::Possibly, vec![error], true),
            (Frozen::Possibly, vec![""], false),
            (Frozen::Possibly, vec![frozen, done], true),
            (Frozen::Possibly, vec![frozen, error], false),
        ] {
            let agent = Scripted {
                responses: responses.into(),
                ..Scripted::default()
            };
            assert_eq!(
                Agent::thaw(Some(&agent), known),
                expected,
                "{:?}",
                agent.requests
            );
            assert!(agent.responses.take().is_empty());
        }
    }

    #[test]
    fn a_guest_is_thawed_whatever_its_agent_responds() {
        let (one, error) = (
            r#"{"return": 1}"#,
            r#"{"error": {"desc": "no\u001b[2J way"}}"#,
        );
        for (responses, expected, requests) in [
            (vec![one, one], Ok(true), "freeze copy thaw"),
            (vec![one, "", one], Ok(true), "freeze copy thaw thaw"),
            (
                vec!["", ""],
                Err("the guest agent did not respond in time"),
                "freeze copy thaw",
            ),
            (
                vec![error, one],
                Err("the guest agent reports: no[2J way"),
                "freeze copy thaw",
            ),
        ] {
            let agent = Scripted {
                responses: responses.into(),
                output: b"left over\n{\"return\": 7}\n".to_vec().into(),
                requests: RefCell::default(),
            };
            let ((), frozen) = Agent::frozen(Some(&agent), || {
                agent.requests.borrow_mut().push("copy".into());
            });
            assert_eq!(
                (frozen, agent.requests.take().join(" ")),
                (expected.map_err(Into::into), requests.into())
            );
        }
    }
}
