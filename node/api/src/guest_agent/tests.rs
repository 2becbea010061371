//! The commands against an agent that works on this machine's files, and whose responses can be lost.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use data_encoding::BASE64;

use super::files::{Download, PART_BYTES, Upload};
use super::*;

#[derive(Default)]
struct Guest {
    files: BTreeMap<u64, File>,
    status: Value,
    commands: Vec<String>,
}

impl Guest {
    fn run(&mut self, command: &str, arguments: &Value) -> std::io::Result<Value> {
        self.commands.push(command.into());
        let text = |name: &str| arguments[name].as_str().unwrap();
        let handle = arguments["handle"]
            .as_u64()
            .unwrap_or(self.commands.len() as u64);
        let mut file = self.files.get(&handle);
        Ok(match command {
            "guest-exec" => {
                let words = arguments["arg"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|word| word.as_str().unwrap());
                let output = std::process::Command::new(text("path"))
                    .args(words)
                    .output()?;
                let [out, err] = [&output.stdout, &output.stderr].map(|bytes| BASE64.encode(bytes));
                self.status = json!({"exited": true, "exitcode": output.status.code(), "out-data": out, "err-data": err});
                json!({"pid": 7})
            }
            "guest-exec-status" => self.status.clone(),
            "guest-file-open" => {
                let file = File::options()
                    .read(true)
                    .write(text("mode") == "r+b")
                    .open(text("path"))?;
                self.files.insert(handle, file);
                json!(handle)
            }
            "guest-file-seek" => {
                let to = match text("whence") {
                    "set" => SeekFrom::Start(arguments["offset"].as_u64().unwrap()),
                    _ => SeekFrom::End(0),
                };
                json!({"position": file.as_mut().unwrap().seek(to)?})
            }
            "guest-file-read" => {
                let mut bytes = Vec::new();
                let count = file
                    .unwrap()
                    .take(arguments["count"].as_u64().unwrap())
                    .read_to_end(&mut bytes)?;
                json!({"count": count, "eof": count == 0, "buf-b64": BASE64.encode(&bytes)})
            }
            "guest-file-write" => {
                json!({"count": file.unwrap().write(&BASE64.decode(text("buf-b64").as_bytes()).unwrap())?})
            }
            _ => json!(self.files.remove(&handle).map(drop)),
        })
    }
}

/// `alter` gets the command, how often it was carried out, and its result.
fn agent(alter: fn(&str, usize, Value) -> AgentReply) -> (Agent, Arc<Mutex<Guest>>) {
    let guest = Arc::new(Mutex::new(Guest::default()));
    let shared = guest.clone();
    let transport = move |request: String| -> BoxFuture<'static, _> {
        let (request, mut guest) = (
            serde_json::from_str::<Value>(&request).unwrap(),
            shared.lock().unwrap(),
        );
        let command = request["execute"].as_str().unwrap();
        let reply = match guest.run(command, &request["arguments"]) {
            Ok(value) => alter(
                command,
                guest.commands.iter().filter(|one| *one == command).count(),
                value,
            ),
            Err(error) => AgentReply::Rejected(error.to_string()),
        };
        Box::pin(std::future::ready(Ok(reply)))
    };
    (
        Agent {
            vm: "web".into(),
            transport: Arc::new(transport),
            request: None,
        },
        guest,
    )
}

fn honest(_: &str, _: usize, value: Value) -> AgentReply {
    AgentReply::Returned(value)
}

async fn download(agent: &Agent, path: &str) -> Result<Vec<u8>, CodedError> {
    let (mut file, mut all) = (Download::open(agent, path).await?, Vec::new());
    while let part = file.next().await?
        && !part.is_empty()
    {
        all.extend(part);
    }
    Ok(all)
}

#[tokio::test]
async fn a_copy_is_exact_in_both_directions_although_responses_are_lost() {
    let (agent, _) = agent(|command, count, value| match (command, count) {
        ("guest-file-read" | "guest-file-write", 2) => AgentReply::Lost,
        _ => AgentReply::Returned(value),
    });
    let dir = tempfile::tempdir().unwrap();
    let (name, content) = (
        "a $(b) 'c'\n\x1b",
        Vec::from_iter((0..2 * PART_BYTES + 5).map(|at| (at % 251) as u8)),
    );
    let mut upload = Upload::begin(&agent, dir.path().to_str().unwrap(), name)
        .await
        .unwrap();
    upload.write(&content).await.unwrap();
    let written = upload.commit(0o640).await.unwrap();
    assert_eq!(written.path, dir.path().join(name).to_str().unwrap());
    assert_eq!(
        fs::metadata(&written.path).unwrap().permissions().mode() & 0o777,
        0o640
    );
    assert!(download(&agent, &written.path).await.unwrap() == content);
}

#[tokio::test]
async fn a_file_is_replaced_only_by_a_complete_copy_and_keeps_its_mode_and_links() {
    let (agent, guest) = agent(honest);
    let dir = tempfile::tempdir().unwrap();
    let [file, link] = ["shadow", "link"].map(|name| dir.path().join(name));
    fs::write(&file, "old").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    for (commits, expected) in [(false, "old"), (true, "new")] {
        let mut upload = Upload::begin(&agent, link.to_str().unwrap(), "")
            .await
            .unwrap();
        upload.write(b"new").await.unwrap();
        match commits {
            true => drop(upload.commit(0o666).await.unwrap()),
            false => drop(upload),
        }
        tokio::task::yield_now().await;
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(guest.lock().unwrap().files.is_empty());
    }
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    for (path, cause) in [("", "not a regular file"), ("missing/x", "no directory")] {
        let begun = Upload::begin(&agent, dir.path().join(path).to_str().unwrap(), "").await;
        assert!(begun.err().unwrap().message.contains(cause));
    }
}

#[tokio::test]
async fn a_command_is_never_started_twice_and_an_agent_that_lies_is_noticed() {
    let timeout = Duration::from_millis(20);
    let result = agent(honest)
        .0
        .exec(&["sh", "-c", "printf ab; exit 3"], &[], timeout)
        .await
        .unwrap();
    assert_eq!((result.exit_code, &*result.stdout), (Some(3), "YWI="));

    let (losing, guest) = agent(|_, _, _| AgentReply::Lost);
    losing.exec(&["true"], &[], timeout).await.unwrap_err();
    assert_eq!(guest.lock().unwrap().commands, ["guest-exec"]);

    let (endless, _) = agent(|_, _, _| AgentReply::Returned(json!({"pid": 1, "exited": false})));
    assert!(
        endless
            .exec(&["true"], &[], timeout)
            .await
            .unwrap()
            .timed_out
    );
    let (vague, _) = agent(|_, _, _| AgentReply::Returned(json!({"pid": 1, "exited": true})));
    vague.exec(&["true"], &[], timeout).await.unwrap_err();

    let (short, _) = agent(|command, _, value| match command {
        "guest-file-read" => AgentReply::Returned(json!({"count": 9, "buf-b64": "YWI="})),
        _ => AgentReply::Returned(value),
    });
    download(&short, "/bin/sh").await.unwrap_err();
}

#[tokio::test]
async fn a_file_that_shrinks_while_it_is_read_is_no_complete_copy() {
    let (agent, _) = agent(honest);
    let source = tempfile::NamedTempFile::new().unwrap();
    source.as_file().set_len(3 * PART_BYTES as u64).unwrap();
    let path = source.path().to_str().unwrap();
    let mut file = Download::open(&agent, path).await.unwrap();
    file.next().await.unwrap();
    source.as_file().set_len(0).unwrap();
    assert!(file.next().await.unwrap_err().message.contains("truncated"));
    // This claims a page, and has a few bytes.
    assert!(
        !download(&agent, "/sys/devices/system/cpu/online")
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn a_failed_copy_is_cleaned_up_when_the_agent_returns() {
    let (honest, guest) = agent(honest);
    let is_away = Arc::new(AtomicBool::new(false));
    let is_unreachable = is_away.clone();
    let transport = move |request| match is_unreachable.load(Ordering::Relaxed) {
        true => Box::pin(std::future::ready(Ok(AgentReply::Absent))) as BoxFuture<'static, _>,
        false => (honest.transport)(request),
    };
    let agent = Agent {
        vm: "web".into(),
        transport: Arc::new(transport),
        request: None,
    };
    let dir = tempfile::tempdir().unwrap();
    let mut upload = Upload::begin(&agent, dir.path().to_str().unwrap(), "file")
        .await
        .unwrap();
    is_away.store(true, Ordering::Relaxed);
    upload.write(b"new").await.unwrap_err();
    drop(upload);
    tokio::task::yield_now().await;
    is_away.store(false, Ordering::Relaxed);
    let is_clean =
        || fs::read_dir(dir.path()).unwrap().count() == 0 && guest.lock().unwrap().files.is_empty();
    assert!(!is_clean());
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_clean() {
        assert!(Instant::now() < deadline);
        sleep(Duration::from_millis(5)).await;
    }
}
