//! The disk inside a qcow2, VMDK or similar file, read through `qemu-nbd`.
//!
//! Invariant: an image is untrusted, and can name any file or URL as a part of itself. Unless the
//! caller allows that, QEMU opens no other file. `qemu-img info` opens extents and data files, so the
//! header is checked for those first. Every file is checked for truncation before it is served.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::formats::Format;
use super::{Image, failure, truncation, vhd};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::nbd::NbdClient;
use crate::repository::writer::Source as _;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_PAUSE: Duration = Duration::from_millis(20);

/// The disk that an image of any supported format holds.
pub struct VirtualDisk {
    image: Image,
    /// It is killed on drop, and exits by itself when its client is gone.
    _server: Option<Child>,
}

impl VirtualDisk {
    /// Opens a path or an NBD URL. `follow` allows backing files, data files and VMDK extents.
    ///
    /// # Errors
    /// As [`Image::open`], or if the image is truncated, cannot be converted here or needs `follow`.
    pub async fn open(location: &str, follow: bool) -> Result<Self> {
        let hint = "if you trust the image to read any file here, add --follow-references";
        Self::open_with(location, follow, hint).await
    }

    /// Opens a temporary copy, whose references would lead nowhere.
    pub(super) async fn open_copy(path: &str) -> Result<Self> {
        let hint = "store it uncompressed beside those files, and add --follow-references";
        Self::open_with(path, false, hint).await
    }

    pub(super) fn raw(image: Image) -> Self {
        Self {
            image,
            _server: None,
        }
    }

    /// Fails if QEMU is missing, which a long download should not have to show.
    pub(super) async fn check_programs(format: Format) -> Result<()> {
        let version = command("qemu-nbd").arg("--version").output().await;
        version.map(drop).map_err(|_| format.refusal())
    }

    /// `hint` is for an image that needs `follow`.
    async fn open_with(location: &str, follow: bool, hint: &'static str) -> Result<Self> {
        let mut image = Image::open(location, false).await?;
        let Some(format) = image.format().await? else {
            if Path::new(location).is_file() {
                let data_bytes = image.size_bytes().saturating_sub(vhd::FOOTER_BYTES as u64);
                let end = image.read(data_bytes, vhd::FOOTER_BYTES as u32).await;
                let end = end.map_err(|error| failure("read the image", &error))?;
                if vhd::ends_fixed(&end, data_bytes) {
                    image.shorten(data_bytes);
                }
                let start = image.read(0, truncation::START_BYTES as u32).await;
                let start = start.map_err(|error| failure("read the image", &error))?;
                check_partitions(&start, image.size_bytes())?;
            }
            return Ok(Self::raw(image));
        };
        let driver = format
            .driver()
            .filter(|_| !location.contains("://"))
            .ok_or_else(|| format.refusal())?;
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::NotFound => format.refusal(),
            _ => failure(&format!("read the {} image", format.name), &error),
        };
        let path = std::path::absolute(location).map_err(failed)?;
        let header = image.read(0, 512).await.map_err(failed)?;
        if !follow
            && (has_external_data(driver, &header)
                || has_parent(&path, driver).await.map_err(failed)?)
        {
            let message = format!(
                "the {} image refers to other files, such as a backing file or extents",
                format.name
            );
            return Err(Failure::new(Kind::Usage, message).hint(hint));
        }
        // QEMU would read the blocks of the parent as zeros.
        if driver == "vpc" && header[60..64] == 4_u32.to_be_bytes() {
            return Err(Failure::new(Kind::Usage, "the image is a differencing VHD")
                .hint("merge it with its parent first"));
        }
        check_files(&path, driver, follow).await.map_err(failed)?;
        let mut options =
            json!({ "driver": driver, "file": { "filename": path.to_string_lossy() } });
        if !follow {
            options["backing"] = Value::Null;
        }
        if driver == "vpc" && !vhd::is_sized_by_geometry(&header) {
            options["force_size_calc"] = "current_size".into();
        }
        serve(&options).await.map_err(failed)
    }

    /// Its raw contents.
    pub fn image(&self) -> &Image {
        &self.image
    }
}

/// Fails for a raw image that ends within one of its partitions.
pub(super) fn check_partitions(start: &[u8], size_bytes: u64) -> Result<()> {
    truncation::check_raw(start, size_bytes).map_err(|error| {
        Failure::new(Kind::Usage, error.to_string())
            .hint("fetch the image again, or import it uncompressed with --raw to copy it as it is")
    })
}

/// Fails if the image is truncated, or with `follow` any file of its backing chain.
async fn check_files(path: &Path, driver: &str, follow: bool) -> io::Result<()> {
    let chain = match follow {
        true => inspect(path, driver, &["--backing-chain"]).await?,
        false => json!([{ "format": driver }]),
    };
    let top = path.to_owned();
    let check = move || {
        for (depth, layer) in chain.as_array().into_iter().flatten().enumerate() {
            let driver = layer["format"].as_str().unwrap_or_default();
            let data_file = layer["format-specific"]["data"]["data-file"].as_str();
            let data_file = data_file.map(Path::new);
            let path = PathBuf::from(layer["filename"].as_str().unwrap_or_default());
            if depth == 0 {
                truncation::check(&top, driver, data_file)?;
            } else if path.exists() {
                truncation::check(&path, driver, data_file).map_err(truncation::in_file(&path))?;
                if driver == "vpc" {
                    let shown_bytes = layer["virtual-size"].as_u64().unwrap_or_default();
                    vhd::check_size(&path, shown_bytes).map_err(truncation::in_file(&path))?;
                }
            } else {
                tracing::warn!("cannot check a remote backing file for truncation");
            }
        }
        Ok(())
    };
    tokio::task::spawn_blocking(check).await?
}

fn has_external_data(driver: &str, header: &[u8]) -> bool {
    /// In the last byte of the incompatible features, from version 3.
    const QCOW2_DATA_FILE: u8 = 1 << 2;
    match driver {
        "qcow2" => header[7] >= 3 && header[79] & QCOW2_DATA_FILE != 0,
        // A sparse extent without a capacity is only a wrapper of its descriptor.
        "vmdk" => !header.starts_with(b"KDMV") || header[12..20] == [0; 8],
        _ => false,
    }
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn has_parent(path: &Path, driver: &str) -> io::Result<bool> {
    let info = inspect(path, driver, &[]).await?;
    Ok(info.get("backing-filename").is_some())
}

async fn inspect(path: &Path, driver: &str, options: &[&str]) -> io::Result<Value> {
    let inspect = command("qemu-img")
        .args(["info", "--output=json", "-f", driver])
        .args(options)
        .arg(path)
        .output();
    let output = tokio::time::timeout(INSPECT_TIMEOUT, inspect).await??;
    if !output.status.success() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

async fn serve(options: &Value) -> io::Result<VirtualDisk> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir()?;
    let socket = directory.path().join("nbd");
    let mut server = command("qemu-nbd")
        .args(["--read-only", "--socket"])
        .arg(&socket)
        .arg(format!("json:{options}"))
        .stdout(Stdio::null())
        .spawn()?;
    let connect = async {
        loop {
            if let Ok(client) = NbdClient::connect(&socket, "").await {
                return Ok(client);
            }
            if let Some(status) = server.try_wait()? {
                return Err(io::Error::new(
                    ErrorKind::InvalidInput,
                    format!("qemu-nbd ended with {status}"),
                ));
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
    };
    Ok(VirtualDisk {
        image: Image::of_export(connect).await?,
        _server: Some(server),
    })
}
