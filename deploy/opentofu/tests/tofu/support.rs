//! A cluster on loopback, and a directory in which OpenTofu works.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use godwit_lab::ReservedPort;
use serde_json::Value;
use tempfile::TempDir;

const PROVIDER: &str = env!("CARGO_BIN_EXE_terraform-provider-godwit");
pub(crate) const NODES: [&str; 3] = ["a", "b", "c"];
const HEADER: &str =
    "terraform {\n required_providers {\n godwit = { source = \"godwit/godwit\" }\n }\n}";

pub(crate) struct Site {
    directory: TempDir,
    godwit: PathBuf,
    daemons: Vec<Child>,
    ports: Vec<ReservedPort>,
}

impl Site {
    /// `None` if a program is missing.
    pub(crate) fn start() -> Option<Self> {
        Self::with_nodes(&NODES[..2])
    }

    pub(crate) fn with_nodes(nodes: &[&str]) -> Option<Self> {
        let built = Path::new(PROVIDER).with_file_name("godwit");
        let godwit = std::env::var_os("GODWIT").map_or(built, PathBuf::from);
        if !godwit.exists() || Command::new("tofu").arg("-help").output().is_err() {
            godwit_testkit::skipped!("it needs tofu in PATH, and {}", godwit.display());
            return None;
        }
        let mut site = Self {
            directory: tempfile::tempdir().expect("a directory"),
            godwit,
            daemons: Vec::new(),
            ports: Vec::new(),
        };
        let beside = site.godwit.with_file_name("terraform-provider-godwit");
        let provider = if beside.exists() {
            beside
        } else {
            PROVIDER.into()
        };
        let plugins = provider.parent().expect("a parent").display();
        let overrides = format!("dev_overrides {{\n \"godwit/godwit\" = \"{plugins}\"\n}}");
        site.write(
            "tofurc",
            &format!("provider_installation {{\n{overrides}\n}}"),
        );
        for node in nodes {
            let port = ReservedPort::new().expect("a port");
            let options = format!(
                "--data-dir {node} --name {node} --listen {}",
                port.address()
            );
            site.ports.push(port);
            if site.daemons.is_empty() {
                site.godwit(&format!("cluster init {options}"));
            } else {
                let token = site
                    .command(&site.godwit, "cluster token --data-dir a")
                    .output();
                site.write(
                    "join",
                    &String::from_utf8_lossy(&token.expect("a token").stdout),
                );
                site.godwit(&format!("cluster join --token-file join {options}"));
            }
            site.start_node(node);
        }
        site.until("pool list", |pools| {
            pools["items"][0]["nodes"][nodes.len() - 1].is_object()
        });
        Some(site)
    }

    pub(crate) fn start_node(&mut self, node: &str) {
        let line = format!("node --data-dir {node} --socket {node}/api.sock --processor software");
        let daemon = self
            .command(&self.godwit, &line)
            .stderr(Stdio::null())
            .spawn();
        self.daemons.push(daemon.expect("a daemon"));
        self.until("cluster status", |status| {
            status["nodes"]["ready"] == self.daemons.len()
                && status["feature_level"].as_u64() >= Some(4)
        });
    }

    pub(crate) fn crash_last_node(&mut self) {
        let mut daemon = self.daemons.pop().expect("a node");
        daemon
            .kill()
            .and_then(|()| daemon.wait())
            .expect("a running daemon");
        self.stop_vms(NODES[self.daemons.len()]);
    }

    fn stop_vms(&self, node: &str) {
        let vms = fs::read_dir(self.directory.path().join(node).join("guests"));
        for vm in vms.into_iter().flatten().flatten() {
            let id = vm.file_name();
            let line = format!(
                "vmm-ctl --socket {node}/guests/{}/guest.sock stop",
                id.display()
            );
            let _ = self.command(&self.godwit, &line).output();
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).expect("a writable directory");
    }

    /// Writes the provider's settings and the resources.
    pub(crate) fn configure(&self, settings: &str, resources: &str) {
        let program = self.godwit.display();
        let provider = format!("provider \"godwit\" {{\n program = \"{program}\"\n {settings}\n}}");
        self.write("main.tf", &format!("{HEADER}\n{provider}\n{resources}"));
    }

    /// Runs a command as the cluster's administrator.
    #[track_caller]
    pub(crate) fn godwit(&self, line: &str) -> Value {
        self.try_godwit(line)
            .unwrap_or_else(|output| panic!("godwit {line}: {output}"))
    }

    /// Checks the exit code, and returns the output as one line.
    #[track_caller]
    pub(crate) fn tofu(&self, line: &str, code: i32) -> String {
        let (found, text) = self.try_tofu(line);
        assert_eq!(found, Some(code), "tofu {line}:\n{text}");
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn try_tofu(&self, line: &str) -> (Option<i32>, String) {
        let mut command = self.command(Path::new("tofu"), line);
        // Collecting garbage is a large part of so short a run.
        command
            .env("GOGC", "off")
            .env("GOMEMLIMIT", "256MiB")
            .env("TF_CLI_CONFIG_FILE", "tofurc")
            .env("TF_CLI_ARGS", "-no-color");
        let output = command.output().expect("tofu runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code(), text)
    }

    #[track_caller]
    pub(crate) fn succeeds(&self, line: &str, expected: &str) {
        let output = self.tofu(line, 0);
        assert!(output.contains(expected), "{output}");
    }

    #[track_caller]
    pub(crate) fn fails(&self, line: &str, expected: &str) -> String {
        let output = self.tofu(line, 1);
        assert!(output.contains(expected), "{output}");
        output
    }

    fn try_godwit(&self, line: &str) -> Result<Value, String> {
        let mut command = self.command(&self.godwit, line);
        if !line.contains("--data-dir") {
            command.arg("--output=json");
        }
        let output = command.output().expect("godwit runs");
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap_or_default()),
            false => Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into()),
        }
    }

    #[track_caller]
    pub(crate) fn until(&self, line: &str, is_met: impl Fn(&Value) -> bool) {
        godwit_testkit::until(&format!("`godwit {line}` shows what is expected"), || {
            let value = self.try_godwit(line)?;
            godwit_testkit::observed(is_met(&value), value)
        });
    }

    /// Without the user's variables and contexts, which could name a real cluster.
    fn command(&self, program: &Path, line: &str) -> Command {
        let (mut command, directory) = (Command::new(program), self.directory.path());
        command
            .args(line.split(' '))
            .current_dir(directory)
            .stdin(Stdio::null());
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", directory).env("TMPDIR", directory);
        command.env("GODWIT_SOCKET", "a/api.sock");
        command
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        // VMs outlive their daemons.
        for node in NODES {
            self.stop_vms(node);
        }
    }
}
