//! This machine as a node: its configuration, its daemon, and the port at which other nodes reach it.

use std::fs;
use std::io;
use std::path::Path;

use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::host::boot_wait::missing;
use godwit_proto::api::{ClusterStatus, Standing};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::finding::Finding;
use super::host::Host;

const SUBJECT: &str = "node";
/// The port in the guide, for a machine that has no other yet.
const USUAL_PORT: u16 = 7400;
/// The tables of UDP sockets (proc(5)).
const TABLES: [&str; 2] = ["proc/net/udp", "proc/net/udp6"];

/// What there is of a node in the data directory.
#[derive(Debug)]
pub(crate) enum Setup {
    /// There is no node.
    Absent,
    /// This user may not look.
    Hidden,
    /// There is one, or an error in its configuration.
    Present(Result<Box<NodeConfig>, CodedError>),
}

impl Setup {
    pub(crate) fn of(data_dir: &Path) -> Self {
        let data = DataDir::untouched(data_dir);
        match fs::metadata(data.config()) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Self::Hidden,
            Err(_) => Self::Absent,
            Ok(_) => Self::Present(NodeConfig::load(&data).and_then(|config| {
                config.check_address(&data)?;
                Ok(Box::new(config))
            })),
        }
    }

    pub(crate) fn is_witness(&self) -> bool {
        matches!(self, Self::Present(Ok(config)) if config.witness)
    }

    /// The address at which other nodes reach this one, or will.
    pub(crate) fn address(&self) -> std::net::SocketAddr {
        match self {
            Self::Present(Ok(config)) => config.listen,
            _ => ([0; 4], USUAL_PORT).into(),
        }
    }

    /// The node and its daemon, which answered with `status`.
    pub(crate) fn look(
        &self,
        host: &Host,
        status: &Result<ClusterStatus, CodedError>,
    ) -> Vec<Finding> {
        let silence = match status {
            Ok(status) => {
                let mut findings = running(status, godwit_system::version::current());
                findings.extend(self.listening(host, &status.node.name));
                return findings;
            }
            Err(error) => error,
        };
        let config = match self {
            Self::Absent => {
                let text = "this host is not a node yet";
                let fix = "godwit cluster init --listen ADDRESS:7400    # or `godwit cluster join` with a token from an existing node";
                return vec![Finding::note(SUBJECT, text).with_fix(fix)];
            }
            Self::Hidden => {
                let text = "this user cannot read the data directory";
                return vec![Finding::note(SUBJECT, text).with_fix("sudo godwit doctor")];
            }
            Self::Present(Err(error)) => return vec![Finding::error(SUBJECT, error.clone())],
            Self::Present(Ok(config)) => config,
        };
        let mut findings = vec![Finding::error(SUBJECT, silence.clone())];
        let listen = config.listen;
        if let Some(error) = missing(listen) {
            findings.push(Finding::error("address", error));
        } else if is_taken(host, listen.port()) {
            let text = format!("UDP port {} is in use by another process", listen.port());
            let fix = format!(
                "stop it (`ss -lunp 'sport = {}'` shows which one), or change `listen` in config.json",
                listen.port()
            );
            findings.push(Finding::problem("port", ErrorCode::Other, text).with_fix(fix));
        }
        findings
    }

    /// Whether the node `name`, whose daemon answers, listens where its configuration says.
    fn listening(&self, host: &Host, name: &str) -> Option<Finding> {
        let Self::Present(Ok(config)) = self else {
            return None;
        };
        // The directory can be that of another node.
        let is_its = config.name == name && host.read(TABLES[0]).is_some();
        let listen = config.listen;
        is_its.then(|| match is_taken(host, listen.port()) {
            true => Finding::ok(
                "port",
                format!("listening for other nodes on {listen} (UDP)"),
            ),
            false => {
                let text =
                    format!("the daemon is not listening on {listen}, the address in config.json");
                Finding::problem("port", ErrorCode::NodeNotReady, text)
                    .with_fix("sudo systemctl restart godwit")
            }
        })
    }
}

fn is_taken(host: &Host, port: u16) -> bool {
    let tables = TABLES.iter().filter_map(|table| host.read(table));
    tables.into_iter().any(|table| has_port(&table, port))
}

/// Whether a socket of `/proc/net/udp` has this port.
fn has_port(table: &str, port: u16) -> bool {
    let end = format!(":{port:04X}");
    let locals = table.lines().skip(1);
    locals
        .filter_map(|line| line.split_whitespace().nth(1))
        .any(|local| local.ends_with(&end))
}

/// A daemon that answers, and whether its node takes part.
fn running(status: &ClusterStatus, own_version: &str) -> Vec<Finding> {
    let (name, cluster, version) = (&status.node.name, &status.name, &status.version);
    let mut findings = vec![Finding::ok(
        SUBJECT,
        format!("the daemon is running as node {name} in cluster {cluster}"),
    )];
    if version != own_version {
        let text =
            format!("the daemon runs version {version}, but this binary is version {own_version}");
        findings.push(Finding::note("version", text).with_fix("sudo systemctl restart godwit"));
    }
    if let Some(fault) = &status.fault {
        findings.push(Finding::problem("store", ErrorCode::Store, fault));
    } else if !status.quorum && status.standing == Standing::Invited {
        // It knows no voters yet, so their state is unknown.
        let why = status.held_up.as_deref().unwrap_or("it is still starting");
        let text = format!("this node has not joined its cluster yet: {why}");
        let fix = "run this again in a few seconds; if the problem remains, check the network and the firewalls between the nodes";
        findings.push(Finding::problem("member", ErrorCode::NoQuorum, text).with_fix(fix));
    } else if !status.quorum {
        let text = "cannot reach a majority of voters: the cluster cannot accept changes";
        let fix =
            "start the voters listed by `godwit cluster status`, or fix the network between them";
        findings.push(Finding::problem("quorum", ErrorCode::NoQuorum, text).with_fix(fix));
    }
    let held_up = status.held_up.as_deref().unwrap_or("it was removed");
    if status.standing == Standing::Removed {
        let text = format!("this node is no longer a cluster member: {held_up}");
        findings.push(
            Finding::problem("member", ErrorCode::NotMember, text)
                .with_fix("rejoin this host as a new node with `godwit cluster join`"),
        );
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::finding::State;

    pub(crate) fn status() -> ClusterStatus {
        let status = json!({
            "name": "lab", "node": {"id": "1", "name": "a"}, "version": "1.0.0",
            "feature_level": 3, "supported_feature_level": 3, "standing": Standing::Member,
            "term": 1, "revision": 1, "quorum": true, "voters": [], "learners": [],
            "nodes": {}, "guests": {}, "migrations": 0,
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn a_daemon_that_answers_can_have_problems_too() {
        let codes = |status: &ClusterStatus| {
            let found = running(status, "1.0.0");
            found.iter().filter_map(Finding::code).collect::<Vec<_>>()
        };
        assert_eq!(codes(&status()), [0; 0]);
        let alone = ClusterStatus {
            quorum: false,
            ..status()
        };
        assert_eq!(codes(&alone), [71]);
        let joining = ClusterStatus {
            standing: Standing::Invited,
            ..alone.clone()
        };
        let found = format!("{:?}", running(&joining, "1.0.0"));
        assert!(
            found.contains("not joined") && !found.contains("voters"),
            "{found}"
        );
        assert_eq!(codes(&joining), [71]);
        let broken = ClusterStatus {
            fault: Some("no room".into()),
            standing: Standing::Removed,
            ..alone
        };
        assert_eq!(codes(&broken), [76, 77]);
        assert_eq!(running(&status(), "1.1.0")[1].state(), State::Note);
    }

    #[test]
    fn a_machine_without_a_daemon_is_told_what_is_in_its_directory_and_nothing_is_changed() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let host = Host::at(dir.path());
        let silent = Err(CodedError::new(ErrorCode::NoDaemon, "nobody answers"));
        let look = || Setup::of(dir.path()).look(&host, &silent);
        assert_eq!(look()[0].state(), State::Note);
        fs::write(dir.path().join("config.json"), "{").unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(look()[0].code(), Some(10));

        let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = free.local_addr().unwrap().port();
        let config = format!(r#"{{"name": "a", "listen": "127.0.0.1:{port}"}}"#);
        fs::write(dir.path().join("config.json"), config).unwrap();
        assert_eq!(
            look().len(),
            1,
            "its files do not say that the port is taken"
        );
        let table = format!("sl local\n 1: 0100007F:{port:04X} 00000000:0000 07\n");
        host.write("proc/net/udp", &table);
        let codes: Vec<_> = look().iter().filter_map(Finding::code).collect();
        assert_eq!(codes, [74, 1]);
        let answers = Ok(status());
        let found = Setup::of(dir.path()).look(&host, &answers);
        assert!(format!("{found:?}").contains("listening for other nodes on 127.0.0.1"));
        host.write("proc/net/udp", "sl local\n");
        let found = Setup::of(dir.path()).look(&host, &answers);
        assert_eq!(found.last().unwrap().code(), Some(69));
        let mode = fs::metadata(dir.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o755, "the daemon would close it");
    }
}
