//! `ashlar volume pv`: a PersistentVolume manifest for static provisioning of an existing volume.

use ashlar_proto::rpc::metadata as pb;
use clap::{Args, ValueEnum};
use serde_json::{Map, Value, json};

use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::output;
use crate::output::yaml;

/// The driver's name where nobody chose another.
pub const DRIVER: &str = "csi.ashlar.io";
/// Prefix of what the driver keeps in a volume's labels.
const LABEL: &str = "csi.ashlar.io/";
/// What the node service reads from a volume's attributes, under the same names as in the labels.
const ATTRIBUTES: [&str; 8] = [
    "fsType",
    "mkfsOptions",
    "blockSize",
    "frontend",
    ENCRYPTION,
    "encryptionDiscard",
    SHARE_SERVER,
    SHARE_SECRET,
];
const ENCRYPTION: &str = "encryption";
/// Volumes that the driver made for a file system on several nodes have it.
const SHARE_SERVER: &str = "shareServer";
/// With which secret of the driver's namespace the server of that file system opens the volume.
const SHARE_SECRET: &str = "shareSecret";
/// All volumes that the driver made have it.
const CSI_NAME: &str = "name";
/// How volumes are encrypted; also what metadata have for the format of one without a file system.
const LUKS: &str = "luks2";
/// Who is given the keys: the step that opens the volume, and the one that does so again if it was undone.
const SECRETS: [&str; 2] = ["nodeStageSecretRef", "nodePublishSecretRef"];

/// Arguments of `volume pv`.
#[derive(Args, Debug)]
pub struct ManifestArgs {
    /// Select the volume by name or ID
    volume: String,
    /// Name the PersistentVolume [default: the volume's name]
    #[arg(long)]
    name: Option<String>,
    /// Reserve the volume for this PersistentVolumeClaim [default: any matching claim]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = claim)]
    claim: Option<(String, String)>,
    /// Set storageClassName, to match claims that specify one
    #[arg(long, default_value = "")]
    storage_class: String,
    /// Set the reclaim policy, which applies when the claim is deleted
    #[arg(long, value_enum, default_value_t = Reclaim::Retain)]
    reclaim: Reclaim,
    /// Expose a raw block device without a file system
    #[arg(long)]
    block: bool,
    /// Use access mode ReadOnlyMany
    #[arg(long)]
    read_only: bool,
    /// Use access mode ReadWriteMany: an NFS-exported file system or, with --block, a multi-attach
    /// device
    #[arg(long, conflicts_with = "read_only")]
    shared: bool,
    /// Read an encrypted volume's keys from this Secret. For an RWX file system it must be in the
    /// driver's namespace
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = claim)]
    secret: Option<(String, String)>,
    /// Use this CSI driver name
    #[arg(long, default_value = DRIVER)]
    driver: String,
}

impl ManifestArgs {
    /// Whether it is for a file system that one server has for many nodes.
    fn is_share(&self) -> bool {
        self.shared && !self.block
    }
}

/// The reclaim policy of a PersistentVolume.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Reclaim {
    /// Keep the volume
    Retain,
    /// Delete the volume and its data
    Delete,
}

fn claim(text: &str) -> std::result::Result<(String, String), String> {
    match text.split_once('/') {
        Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() => {
            Ok((namespace.to_owned(), name.to_owned()))
        }
        _ => Err(format!("expected NAMESPACE/NAME, got {text:?}")),
    }
}

/// Runs `volume pv`.
pub async fn print(args: &ManifestArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    let manifest = manifest(args, &volume)?;
    let text = yaml(&manifest)?;
    context.output.done(&manifest, text.trim_end())
}

/// `spec.csi`: what the driver is told.
fn source(args: &ManifestArgs, volume: &pb::Volume) -> Result<Value> {
    let mut attributes: Map<String, Value> = ATTRIBUTES
        .into_iter()
        .filter_map(|key| {
            let value = volume.labels.get(&format!("{LABEL}{key}"))?;
            Some((key.to_owned(), json!(value)))
        })
        .collect();
    let mut csi = json!({
        "driver": args.driver,
        "volumeHandle": output::id_text(&volume.volume_id),
    });
    if let Some((namespace, name)) = &args.secret {
        // One that the driver did not make may not know it of itself.
        attributes.insert(ENCRYPTION.to_owned(), json!(LUKS));
        if args.is_share() {
            attributes.insert(SHARE_SECRET.to_owned(), json!(name));
        } else {
            for step in SECRETS {
                csi[step] = json!({ "name": name, "namespace": namespace });
            }
        }
    } else if attributes.contains_key(ENCRYPTION)
        && !(args.is_share() && attributes.contains_key(SHARE_SECRET))
    {
        return Err(
            CliError::usage(format!("volume {} is encrypted", volume.name)).hint(
                "specify the Secret that holds its keys, as in its StorageClass: --secret \
                 NAMESPACE/NAME",
            ),
        );
    }
    if !attributes.is_empty() {
        csi["volumeAttributes"] = Value::Object(attributes);
    }
    if let Some(fs_type) = file_system(volume).filter(|f| !args.block && !f.is_empty()) {
        csi["fsType"] = json!(fs_type);
    }
    if args.read_only {
        csi["readOnly"] = json!(true);
    }
    Ok(csi)
}

/// What a volume was formatted with, if that is a file system.
fn file_system(volume: &pb::Volume) -> Option<&str> {
    let formatted = volume.format.as_ref().map(|f| f.fs_type.as_str());
    formatted.filter(|f| *f != LUKS)
}

fn manifest(args: &ManifestArgs, volume: &pb::Volume) -> Result<Value> {
    let csi = source(args, volume)?;
    if args.block && file_system(volume).is_some() {
        return Err(CliError::conflict(format!(
            "volume {} has a file system, which raw block access could overwrite",
            volume.name
        ))
        .hint("omit --block, or write the manifest manually if raw access is intended"));
    }
    if args.is_share() {
        check_share(volume)?;
    }
    // Kubernetes takes no underscores.
    let name = args.name.clone();
    let name = name.unwrap_or_else(|| volume.name.replace('_', "-"));
    let access = match (args.read_only, args.shared) {
        (true, _) => "ReadOnlyMany",
        (false, true) => "ReadWriteMany",
        (false, false) => "ReadWriteOnce",
    };
    let mut manifest = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            // The provisioner deletes only what it is named in.
            "annotations": { "pv.kubernetes.io/provisioned-by": args.driver },
        },
        "spec": {
            "capacity": { "storage": quantity(volume.size_bytes) },
            "accessModes": [access],
            "volumeMode": if args.block { "Block" } else { "Filesystem" },
            "persistentVolumeReclaimPolicy": match args.reclaim {
                Reclaim::Retain => "Retain",
                Reclaim::Delete => "Delete",
            },
            "storageClassName": args.storage_class,
            "csi": csi,
        },
    });
    if let Some((namespace, name)) = &args.claim {
        manifest["spec"]["claimRef"] = json!({ "namespace": namespace, "name": name });
    }
    Ok(manifest)
}

/// Refuses what the driver would refuse when the first pod starts.
fn check_share(volume: &pb::Volume) -> Result<()> {
    let has = |key: &str| volume.labels.contains_key(&format!("{LABEL}{key}"));
    let name = &volume.name;
    if has(CSI_NAME) && !has(SHARE_SERVER) {
        let why = format!("volume {name} was provisioned for a single-node file system");
        return Err(CliError::conflict(why).hint(format!(
            "share a clone instead: `ashlar volume create NAME --from-volume {name}`, then \
             `ashlar volume pv NAME --shared`"
        )));
    }
    Ok(())
}

/// A size as Kubernetes writes it, exact.
fn quantity(bytes: u64) -> String {
    let units = [("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10)];
    let whole = units
        .iter()
        .find(|(_, shift)| bytes > 0 && bytes.is_multiple_of(1 << shift));
    whole.map_or_else(
        || bytes.to_string(),
        |(unit, shift)| format!("{}{unit}", bytes >> shift),
    )
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn args(block: bool) -> ManifestArgs {
        ManifestArgs {
            volume: "data_1".into(),
            name: None,
            claim: Some(("default".into(), "data".into())),
            storage_class: String::new(),
            reclaim: Reclaim::Retain,
            block,
            read_only: false,
            shared: false,
            secret: None,
            driver: DRIVER.into(),
        }
    }

    #[test]
    fn a_manifest_names_the_volume_and_how_it_was_made() {
        let volume = pb::Volume {
            volume_id: vec![7; 16],
            name: "data_1".into(),
            size_bytes: 3 << 29,
            labels: [("csi.ashlar.io/blockSize".to_owned(), "4096".to_owned())].into(),
            format: Some(pb::VolumeFormat {
                state: pb::FormatState::Formatted.into(),
                fs_type: "xfs".into(),
            }),
            ..Default::default()
        };
        let manifest = manifest(&args(false), &volume).unwrap();
        let spec = &manifest["spec"];
        assert_eq!(manifest["metadata"]["name"], "data-1");
        assert_eq!(spec["capacity"]["storage"], "1536Mi");
        assert_eq!(
            spec["csi"]["volumeHandle"],
            "07070707-0707-0707-0707-070707070707"
        );
        assert_eq!(spec["csi"]["fsType"], "xfs");
        assert_eq!(spec["csi"]["volumeAttributes"]["blockSize"], "4096");
        let text = yaml(&manifest).unwrap();
        assert!(text.contains("kind: 'PersistentVolume'\n"), "{text}");
        assert!(text.contains("\n    storage: '1536Mi'\n"), "{text}");
        assert!(
            text.contains("\n  accessModes:\n  - 'ReadWriteOnce'\n"),
            "{text}"
        );
        // A file system is not offered as a raw device.
        assert!(super::manifest(&args(true), &volume).is_err());
    }

    #[test]
    fn an_encrypted_volume_needs_the_secret_with_its_keys() {
        let volume = pb::Volume {
            labels: [("csi.ashlar.io/encryption".to_owned(), LUKS.to_owned())].into(),
            format: Some(pb::VolumeFormat {
                state: pb::FormatState::Formatted.into(),
                fs_type: LUKS.into(),
            }),
            ..Default::default()
        };
        assert!(manifest(&args(true), &volume).is_err());
        let with_secret = ManifestArgs {
            secret: Some(("storage".into(), "keys".into())),
            ..args(true)
        };
        // Also of a volume that has no labels, as after a restore.
        for volume in [volume, pb::Volume::default()] {
            let manifest = manifest(&with_secret, &volume).unwrap();
            let csi = &manifest["spec"]["csi"];
            assert_eq!(csi["volumeAttributes"]["encryption"], LUKS);
            assert_eq!(csi["nodeStageSecretRef"]["name"], "keys");
            assert_eq!(csi["nodePublishSecretRef"]["namespace"], "storage");
        }
    }

    #[test]
    fn a_volume_is_offered_to_many_nodes_if_the_driver_would_serve_it_to_them() {
        let shared = |block| ManifestArgs {
            shared: true,
            ..args(block)
        };
        let of = |labels: &[&str]| pb::Volume {
            labels: (labels.iter())
                .map(|key| (format!("csi.ashlar.io/{key}"), "auto".to_owned()))
                .collect(),
            ..Default::default()
        };
        for volume in [of(&[]), of(&["name", "shareServer"])] {
            let served = manifest(&shared(false), &volume).unwrap();
            assert_eq!(served["spec"]["accessModes"][0], "ReadWriteMany");
        }
        let alone = of(&["name"]);
        assert!(manifest(&shared(false), &alone).is_err());
        let device = manifest(&shared(true), &alone).unwrap();
        assert_eq!(device["spec"]["accessModes"][0], "ReadWriteMany");
    }

    #[test]
    fn the_keys_of_a_shared_file_system_are_for_its_server_alone() {
        let label = |key: &str, value: &str| (format!("csi.ashlar.io/{key}"), value.to_owned());
        let mut volume = pb::Volume {
            labels: [label("encryption", LUKS)].into(),
            ..Default::default()
        };
        let mut shared = args(false);
        shared.shared = true;
        assert!(manifest(&shared, &volume).is_err());
        shared.secret = Some(("storage".into(), "keys".into()));
        let by_option = manifest(&shared, &volume).unwrap();
        shared.secret = None;
        volume.labels.extend([label("shareSecret", "keys")]);
        for manifest in [by_option, manifest(&shared, &volume).unwrap()] {
            let csi = &manifest["spec"]["csi"];
            assert_eq!(csi["volumeAttributes"]["encryption"], LUKS);
            assert_eq!(csi["volumeAttributes"]["shareSecret"], "keys");
            assert!(csi["nodeStageSecretRef"].is_null());
        }
    }

    #[test]
    fn strings_stay_strings_in_yaml_1_1() {
        for text in [
            "true",
            "3",
            "no",
            "y",
            "off",
            "null",
            "~",
            "",
            "010",
            "1e3",
            "1_000",
            "1:30",
            "2026-01-01",
        ] {
            assert_eq!(
                yaml(&json!({ "key": text })).unwrap(),
                format!("key: '{text}'\n")
            );
        }
        assert_eq!(yaml(&json!({ "key": true })).unwrap(), "key: true\n");
    }

    #[test]
    fn claims_and_sizes() {
        assert_eq!(claim("a/b"), Ok(("a".into(), "b".into())));
        assert!(claim("a").is_err() && claim("/b").is_err());
        assert_eq!(quantity(10 << 30), "10Gi");
        assert_eq!(quantity(4097), "4097");
    }
}
