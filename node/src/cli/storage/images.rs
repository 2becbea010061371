//! `godwit image`.

use std::fs::File;
use std::io::{IsTerminal, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;

use clap::Subcommand;
use godwit_client::{NewImage, parse};
use godwit_control_plane::state::check_image_name;
use godwit_image::inspect::ImageFormat;
use godwit_image::{ImageInfo, Limits, Source, inspect, inspect_system, scratch_dir, to_raw};
use godwit_proto::api::{
    CreateTemplate, Guest, Image, Provisioner, Provisioning, Startup, Written,
};
use godwit_proto::cluster::{FeatureLevel, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::shell;
use godwit_system::size::bytes;
use serde_json::Value;

use self::content::Content;
use self::name::name_of;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::output::Output;
use crate::cli::common::resource::{Help, Listed, Managed, Show};
use crate::cli::common::session::Session;
use crate::cli::common::table::Facts;
use crate::cli::common::text::age;
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job;

mod content;
mod name;
mod pull;

/// The largest disk that an image may have.
pub(crate) const LARGEST: u64 = 16 << 40;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Download an image by name or URL, and verify its checksum
    ///
    /// The node downloads the image, and continues if this command exits. Repeat the command to follow a running pull, or to
    /// resume an interrupted one.
    Pull(pull::Pull),
    /// List the images that can be pulled by name
    Catalog,
    /// Import an image in any common format and make it available on every node
    Import {
        /// File or block device, or - for stdin
        #[arg(value_name = "FILE")]
        from: String,
        /// Image name: a-z, 0-9, dashes and dots [default: derived from the file name]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Only inspect the file, like `godwit image inspect`
        #[arg(long)]
        dry_run: bool,
        /// Also read the image's qcow2 backing files, from its directory. Use this only for images that you trust
        #[arg(long)]
        follow_backing: bool,
    },
    /// Create an image from a VM's disk, as a template for new VMs
    ///
    /// The image has everything that is on the disk, including keys and passwords. Prepare the VM first, for example with
    /// `cloud-init clean --machine-id`, and stop it.
    Create {
        /// Image name: a-z, 0-9, dashes and dots
        name: String,
        /// VM name or ID
        #[arg(long, value_name = "VM")]
        from_vm: String,
        /// ID of the disk, as `godwit vm show` lists it [default: the first writable disk]
        #[arg(long, value_name = "ID")]
        disk: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Show the format, size, partition table and firmware of an image file
    Inspect {
        /// File or block device, or - for stdin
        #[arg(value_name = "FILE")]
        from: String,
        /// Also read the image's qcow2 backing files, from its directory. Use this only for images that you trust
        #[arg(long)]
        follow_backing: bool,
    },
}

impl Managed for Image {
    const HELP: Help = Help {
        about: "Manage the disk images that volumes are created from",
        list: "List images",
        delete: "Delete an image; volumes created from it are kept",
        placeholder: "IMAGE",
        name: "Image name or ID",
    };
    const SHOW: Option<Show<Self>> = Some(Show {
        help: "Show an image",
        facts,
    });

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        match command {
            Command::Pull(pull) => pull.run(session),
            Command::Catalog => pull::catalog(session),
            Command::Create {
                name,
                from_vm,
                disk,
                wait,
            } => {
                let vm = session.find::<Guest>(from_vm, Purpose::Use)?;
                let request = CreateTemplate {
                    name: name.clone(),
                    disk: disk.clone(),
                };
                let call = session.client.create_template(&vm, &request);
                job::run(session, call, *wait, |result| {
                    format!(
                        "created image {name} from VM {vm}: {}, {}",
                        bytes(result.stored_bytes),
                        job::quality(result)
                    )
                })
            }
            Command::Import {
                from,
                dry_run: true,
                follow_backing,
                ..
            }
            | Command::Inspect {
                from,
                follow_backing,
            } => {
                let content = Opened::new(from, *follow_backing)?.content;
                session.done(&content, &content.facts())
            }
            Command::Import {
                from,
                name,
                follow_backing,
                ..
            } => {
                let (image, line) = import(session, from, name.as_deref(), *follow_backing)?;
                session.done(&image, &line)
            }
        }
    }
}

impl Listed for Image {
    const COLUMNS: &[&str] = &["NAME", "SIZE", "NODE", "AGE"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            bytes(self.size_bytes),
            self.home.name.clone(),
            age(self.created),
        ]
    }
}

fn facts(image: &Image) -> Facts {
    let provisioner = image.provisioning.provisioner.map(Provisioner::name);
    let user = image.provisioning.default_user.as_deref();
    Facts::default()
        .add("name", &image.name)
        .add("id", &image.id)
        .add("size", bytes(image.size_bytes))
        .add("provisioner", provisioner.unwrap_or("unknown"))
        .add("user", user.unwrap_or("unknown"))
        .add("sha256", &image.sha256)
        .add("node", &image.home.name)
        .add("age", age(image.created))
}

/// Returns the response, and a line that reports it.
pub(crate) fn import(
    session: &mut Session,
    from: &str,
    name: Option<&str>,
    follow_backing: bool,
) -> Result<(Written<Value>, String), CodedError> {
    let scheme = from.split_once("://").map(|(scheme, _)| scheme);
    let guessed = name_of(from);
    if scheme.is_some_and(|scheme| ["http", "https"].contains(&&*scheme.to_lowercase())) {
        let name = name.or(guessed.as_deref()).unwrap_or("NAME");
        let fix = format!(
            "godwit image pull {} --name {name} --checksum DIGEST",
            shell::word(from)
        );
        return Err(usage("this command does not download images", fix));
    }
    let name = match (name, guessed) {
        (Some(name), _) => name.to_owned(),
        (None, Some(guessed)) if from != "-" => guessed,
        _ => {
            let text = "cannot derive an image name from the file name";
            return Err(usage(text, "specify one with --name"));
        }
    };
    check_new_name(session, &name)?;
    let opened = Opened::new(from, follow_backing)?;
    session.say(&format!("{from}: {}", opened.content.line()));
    let cd = opened.info.cd_startup();
    let (disk, size) = opened.into_raw(&name, session.output)?;
    let image = upload(session, &name, from, (disk, size), cd)?;
    Ok((image, format!("imported image {name}, {}", bytes(size))))
}

/// Called before an image is read, which can take long.
fn check_new_name(session: &Session, name: &str) -> Result<(), CodedError> {
    check_image_name(&project_name::qualify(project_name::DEFAULT, name))?;
    match session.get::<Image>(name) {
        Ok(taken) if project_name::local(&taken.name) == project_name::local(name) => {
            let text = format!("the name {name:?} is already used by image {}", taken.id);
            let error = CodedError::new(ErrorCode::AlreadyExists, text);
            return Err(error.with_fix("choose another name with --name"));
        }
        Err(error) if error.code() != ErrorCode::NotFound => return Err(error),
        _ => {}
    }
    Ok(())
}

/// Sends a raw disk to the cluster. `cd` is present if it is a CD.
fn upload(
    session: &Session,
    name: &str,
    from: &str,
    (mut disk, size): (File, u64),
    cd: Option<Startup>,
) -> Result<Written<Value>, CodedError> {
    let (startup, mut provisioning) = match cd {
        Some(_) => (cd, Provisioning::default()),
        None => inspect_system(&disk),
    };
    if provisioning.provisioner == Some(Provisioner::Ignition) {
        session.say(&format!(
            "{from}: uses Ignition; --ssh-key and --user-data require the distribution's `proxmoxve` image"
        ));
    }
    if !provisioning.is_empty() && session.feature_level()? < FeatureLevel::COMMITTED {
        session.output.warn(
            "the image's provisioner and default user are not recorded below feature level 3",
        );
        provisioning = Provisioning::default();
    }
    disk.rewind().map_err(|error| unwritable(&error))?;
    if let Some(startup) = startup {
        session.say(&format!("{from}: {}", told(startup)));
    }
    let line = Line::new(session.output, name, "sent");
    let image = NewImage {
        name,
        size_bytes: size,
        startup,
        provisioning: &provisioning,
    };
    let upload = session
        .client
        .import_image(image, disk, move |at| line.tell(at, size));
    let imported = session.client.block_on(upload);
    session.output.progress("");
    let image: Written<Value> = parse(imported?.raw().clone())?;
    session.warn(&image.warnings);
    Ok(image)
}

fn told(startup: Startup) -> &'static str {
    match startup {
        Startup::Firmware => "its VMs boot with UEFI firmware, from the ovmf package",
        Startup::Nothing => {
            "it has neither a readable Linux kernel nor a UEFI boot loader, so only a BIOS may boot it (--firmware bios)"
        }
    }
}

/// An image that is open, and what it holds.
struct Opened {
    source: Source,
    file: File,
    info: ImageInfo,
    content: Content,
}

impl Opened {
    /// Opens a file or block device, or standard input if `from` is `-`.
    fn new(from: &str, follow_backing: bool) -> Result<Self, CodedError> {
        let (source, mut file) = if from == "-" {
            if std::io::stdin().is_terminal() {
                let text = "standard input is a terminal";
                let fix = "pipe the image into this command, or specify a file";
                return Err(usage(text, fix));
            }
            // The formats of images have to be read from several places.
            let mut file = scratch_file()?;
            std::io::copy(&mut std::io::stdin().lock(), &mut file)
                .map_err(|error| unwritable(&error))?;
            let copy = file.try_clone().map_err(|error| unwritable(&error))?;
            (Source::from_file(copy)?, file)
        } else {
            let source = Source::open(Path::new(from))?.follow_backing(follow_backing);
            (
                source,
                File::open(from).map_err(|error| unwritable(&error))?,
            )
        };
        let info = inspect(&source)?;
        let length = file
            .seek(SeekFrom::End(0))
            .map_err(|error| unwritable(&error))?;
        let content = Content::new(&info, length);
        Ok(Self {
            source,
            file,
            info,
            content,
        })
    }

    /// The raw disk in the image, and its size.
    fn into_raw(mut self, name: &str, output: Output) -> Result<(File, u64), CodedError> {
        if let (ImageFormat::Raw | ImageFormat::Iso, [], Some(size)) = (
            self.info.format,
            &self.info.packed[..],
            self.info.virtual_size,
        ) {
            self.file.rewind().map_err(|error| unwritable(&error))?;
            return Ok((self.file, size));
        }
        let mut disk = scratch_file()?;
        let limits = Limits {
            disk_bytes: LARGEST,
            scratch: scratch_dir(),
        };
        let line = Line::new(output, name, "read");
        let size = to_raw(&self.source, &disk, &limits, &mut |at, all| {
            line.tell(at, all);
            ControlFlow::Continue(())
        });
        output.progress("");
        let size = size?;
        disk.rewind().map_err(|error| unwritable(&error))?;
        Ok((disk, size))
    }
}

fn scratch_file() -> Result<File, CodedError> {
    tempfile::tempfile_in(scratch_dir()).map_err(|error| unwritable(&error))
}

fn unwritable(error: &std::io::Error) -> CodedError {
    let text = format!(
        "cannot write a temporary file in {}: {error}",
        scratch_dir().display()
    );
    CodedError::new(ErrorCode::Disk, text).with_fix("set TMPDIR to a directory with free space")
}

/// The line of a terminal that shows how far the import is.
pub(crate) struct Line {
    output: Output,
    begin: String,
}

impl Line {
    pub(crate) fn new(output: Output, name: &str, what: &str) -> Self {
        let begin = format!("{name}: {what} ");
        Self { output, begin }
    }

    pub(crate) fn tell(&self, at: u64, all: u64) {
        self.write(&format!("{} of {}", bytes(at), bytes(all)));
    }

    fn write(&self, progress: &str) {
        self.output.progress(&format!("{}{progress}", self.begin));
    }
}
