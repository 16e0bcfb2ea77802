//! StorageClass parameters, and their encoding in volume labels and the volume context.
//!
//! Invariants:
//! - An unknown or malformed parameter is rejected. The error names the key and the accepted
//!   values.
//! - Creation parameters are stored in labels, so every controller derives the same volume context.
//! - The volume context contains no secrets and no mutable values.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use ashlar_proto::unstable::affinity::CLAIM_LABEL_KEY;
use ashlar_proto::unstable::settings::{self, Setting};

use crate::error::{Error, Result};
use crate::params::attributes_class::{self, Attributes};
use crate::params::validate::{is_domain_name, is_name};
use crate::params::{labels, restore, schedules};

/// Space that encryption reserves at the start of a volume.
pub const LUKS_HEADER_BYTES: u64 = 4 << 20;

/// Where the parameters come from.
const FIELD: &str = "parameters";
/// `csi.storage.k8s.io/fstype`
pub const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
const POOL: &str = "pool";
const MKFS_OPTIONS: &str = "mkfsOptions";
const BLOCK_SIZE: &str = "blockSize";
const FRONTEND: &str = "frontend";
const ENCRYPTION: &str = "encryption";
const ENCRYPTION_DISCARD: &str = "encryptionDiscard";
const TAGS: &str = "labels";
/// Whether snapshots freeze a mounted file system.
pub(crate) const FREEZE_KEY: &str = "freeze";
const SNAPSHOT_SPACE_LIMIT: &str = "snapshotSpaceLimit";
const CROSS_ZONE_READS: &str = "crossZoneReads";
const ANTI_AFFINITY_LABEL: &str = "antiAffinityLabel";
const SHARE_SERVER: &str = "shareServer";
const SHARE_SECRET: &str = "shareSecret";
/// What external-provisioner adds with --extra-create-metadata; kept as labels for people.
const METADATA_KEYS: [&str; 3] = [
    "csi.storage.k8s.io/pvc/name",
    "csi.storage.k8s.io/pvc/namespace",
    "csi.storage.k8s.io/pv/name",
];
/// Where a StorageClass says which secrets kubelet hands to the node, with `-name` or `-namespace`. external-provisioner takes them out of
/// what it asks CreateVolume for, and leaves them in for GetCapacity.
const SECRET_KEYS: [&str; 3] = [
    "csi.storage.k8s.io/node-stage-secret",
    "csi.storage.k8s.io/node-publish-secret",
    "csi.storage.k8s.io/node-expand-secret",
];
const ACCEPTED: &str = "pool (a pool's name), csi.storage.k8s.io/fstype (ext4 or xfs), mkfsOptions (options of mkfs, separated by \
     spaces), blockSize (512 or 4096), encryption (none or luks2), encryptionDiscard (true or false), \
     frontend (nbd or ublk), shareServer (auto, kernel or ganesha), shareSecret (a secret's name), labels (NAME=VALUE,...), \
     freeze (true or false), snapshotSpaceLimit (a size or a percentage), crossZoneReads (true or false), \
     antiAffinityLabel (the key of a claim's label)";

/// Longest mkfsOptions: what a label holds.
const MKFS_OPTIONS_BYTES_MAX: usize = 320;
/// Longest name of an object in Kubernetes.
const SECRET_BYTES_MAX: usize = 253;
/// Longest name of a pool.
const POOL_BYTES_MAX: usize = 128;

/// Prefix of the labels that this driver gives to volumes.
const LABEL: &str = "csi.ashlar.io/";
/// Label with the CSI name.
pub const NAME_LABEL: &str = "csi.ashlar.io/name";

/// A file system that the driver makes and mounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum FsType {
    /// ext4, the default.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

impl FsType {
    /// Its name, as mount(2) knows it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Reads a name; `field` is where it came from. None if it is empty.
    pub fn parse(field: &str, text: &str) -> Result<Option<Self>> {
        match text {
            "" => Ok(None),
            "ext4" => Ok(Some(Self::Ext4)),
            "xfs" => Ok(Some(Self::Xfs)),
            other => Err(Error::invalid(
                field,
                format!("{other:?} is not supported; accepted: ext4, xfs"),
            )),
        }
    }

    /// The smallest volume that it fits on.
    pub const fn volume_bytes_min(self) -> u64 {
        match self {
            Self::Ext4 => 16 << 20,
            // mkfs.xfs refuses less.
            Self::Xfs => 300 << 20,
        }
    }
}

impl fmt::Display for FsType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What serves a file system that several nodes mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ShareServer {
    /// The kernel's where it has one, else NFS-Ganesha.
    #[default]
    Auto,
    /// The NFS server of the kernel.
    Kernel,
    /// NFS-Ganesha.
    Ganesha,
}

impl ShareServer {
    const ALL: [Self; 3] = [Self::Auto, Self::Kernel, Self::Ganesha];

    /// As in parameters.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Kernel => "kernel",
            Self::Ganesha => "ganesha",
        }
    }

    /// Reads a name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|server| server.name() == text)
    }
}

/// The kernel interface through which a node attaches a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Frontend {
    /// Kernel NBD.
    #[default]
    Nbd,
    /// ublk.
    Ublk,
}

/// How a volume is encrypted on its node. With what key is in the secret of the StorageClass, not here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// Whether discards reach the volume, and so show which blocks are in use.
    pub discard: bool,
}

/// Parsed parameters.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Parameters {
    /// The pool's name; None: the only pool.
    pub pool: Option<String>,
    /// What may change later.
    pub attributes: Attributes,
    /// None: the capability's, or the default.
    pub fs_type: Option<FsType>,
    /// Words for mkfs.
    pub mkfs_options: Option<String>,
    /// Logical block size of the device.
    pub block_size: Option<u32>,
    /// The type of the device.
    pub frontend: Frontend,
    /// None: not encrypted.
    pub encryption: Option<Encryption>,
    /// None: the class says nothing; of a volume that was made: it is never shared as a file system.
    pub share_server: Option<ShareServer>,
    /// The secret with the keys for that server, in the driver's namespace, if the volume is encrypted.
    pub share_secret: Option<String>,
    /// Names of the claim and the volume in Kubernetes, and the labels and schedules of the class.
    pub origin: BTreeMap<String, String>,
}

impl Parameters {
    /// Reads a StorageClass' parameters.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self> {
        let mut parameters = Self::default();
        // In order, so that the same mistake gives the same message.
        for (key, value) in map.iter().collect::<BTreeMap<_, _>>() {
            parameters.set(key, value)?;
        }
        parameters.attributes.check(FIELD)?;
        parameters.origin.extend(schedules::labels(map)?);
        restore::Policy::parse(map)?;
        let mut of_encryption = [ENCRYPTION_DISCARD, SHARE_SECRET].into_iter();
        if parameters.encryption.is_none()
            && let Some(key) = of_encryption.find(|key| map.contains_key(*key))
        {
            let why = format!("needs {ENCRYPTION}: luks2");
            return Err(Error::invalid(format!("{FIELD}[{key}]"), why));
        }
        Ok(parameters)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        if self.attributes.set(FIELD, key, value)? {
            return Ok(());
        }
        match key {
            POOL => {
                if value.is_empty() || value.len() > POOL_BYTES_MAX {
                    return Err(bad(POOL, value, "the name of a pool"));
                }
                self.pool = Some(value.to_owned());
            }
            FS_TYPE => self.fs_type = FsType::parse(&format!("parameters[{FS_TYPE}]"), value)?,
            MKFS_OPTIONS => {
                let good = value.len() <= MKFS_OPTIONS_BYTES_MAX
                    && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic());
                if !good {
                    let accepted =
                        "at most 320 printable ASCII characters, words separated by spaces";
                    return Err(bad(MKFS_OPTIONS, value, accepted));
                }
                let words: Vec<&str> = value.split_whitespace().collect();
                self.mkfs_options = (!words.is_empty()).then(|| words.join(" "));
            }
            BLOCK_SIZE => {
                self.block_size = Some(match value {
                    "512" => 512,
                    "4096" => 4096,
                    _ => return Err(bad(BLOCK_SIZE, value, "512, 4096")),
                });
            }
            FRONTEND => {
                self.frontend = match value {
                    "nbd" => Frontend::Nbd,
                    "ublk" => Frontend::Ublk,
                    _ => return Err(bad(FRONTEND, value, "nbd, ublk")),
                };
            }
            // In order of the keys, so before the next one.
            ENCRYPTION => match value {
                "none" => {}
                "luks2" => self.encryption = Some(Encryption { discard: false }),
                _ => return Err(bad(ENCRYPTION, value, "none, luks2")),
            },
            ENCRYPTION_DISCARD => {
                let discard = match value {
                    "true" => true,
                    "false" => false,
                    _ => return Err(bad(ENCRYPTION_DISCARD, value, "true, false")),
                };
                self.encryption = self.encryption.map(|_| Encryption { discard });
            }
            SHARE_SERVER => {
                let server = ShareServer::parse(value)
                    .ok_or_else(|| bad(SHARE_SERVER, value, "auto, kernel, ganesha"))?;
                self.share_server = Some(server);
            }
            SHARE_SECRET => {
                if !is_domain_name(value, SECRET_BYTES_MAX) {
                    return Err(bad(SHARE_SECRET, value, "the name of a secret"));
                }
                self.share_secret = Some(value.to_owned());
            }
            FREEZE_KEY => self.store(&settings::FREEZE, key, value)?,
            SNAPSHOT_SPACE_LIMIT => self.store(&settings::SNAPSHOT_SPACE_LIMIT, key, value)?,
            CROSS_ZONE_READS => self.store(&settings::CROSS_ZONE_READS, key, value)?,
            ANTI_AFFINITY_LABEL => {
                let (domain, name) = value.split_once('/').unwrap_or(("a", value));
                if !is_domain_name(domain, SECRET_BYTES_MAX) || !is_name(name, 63, b"-._") {
                    return Err(bad(
                        key,
                        value,
                        "the key of a label, such as cnpg.io/cluster",
                    ));
                }
                (self.origin).insert(CLAIM_LABEL_KEY.to_owned(), value.to_owned());
            }
            // Keys come in order: the claim's names are there.
            TAGS => match labels::parse(value, &self.origin) {
                Some(tags) => self.origin.extend(tags),
                None => return Err(bad(TAGS, value, labels::ACCEPTED)),
            },
            key if METADATA_KEYS.contains(&key) => {
                if value.len() > MKFS_OPTIONS_BYTES_MAX {
                    return Err(bad(key, value, "at most 320 bytes"));
                }
                self.origin.insert(key.to_owned(), value.to_owned());
            }
            key if names_secret(key) || schedules::is_key(key) || restore::is_key(key) => {}
            unknown => {
                return Err(Error::invalid(
                    format!("{FIELD}[{}]", shown(unknown)),
                    format!(
                        "unknown parameter; accepted: {ACCEPTED}, {}, {}, {}",
                        restore::ACCEPTED,
                        schedules::ACCEPTED,
                        attributes_class::ACCEPTED
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Stores a parameter as the label of its setting.
    fn store<T: Copy + PartialEq>(
        &mut self,
        setting: &Setting<T>,
        key: &str,
        value: &str,
    ) -> Result<()> {
        let label = setting.label_for(value);
        self.origin
            .extend(label.map_err(|error| bad(key, value, error.accepted))?);
        Ok(())
    }

    /// The labels of a volume with these parameters, but for those of its attributes.
    pub fn labels(&self, csi_name: &str) -> HashMap<String, String> {
        let mut labels: HashMap<String, String> = self.origin.clone().into_iter().collect();
        labels.insert(NAME_LABEL.to_owned(), csi_name.to_owned());
        for (key, value) in self.volume_context() {
            labels.insert(format!("{LABEL}{key}"), value);
        }
        labels
    }

    /// What the node service needs to know.
    pub fn volume_context(&self) -> HashMap<String, String> {
        let mut context = HashMap::new();
        let mut put = |key: &str, value: Option<String>| {
            if let Some(value) = value {
                context.insert(key.to_owned(), value);
            }
        };
        put("fsType", self.fs_type.map(|f| f.to_string()));
        put(MKFS_OPTIONS, self.mkfs_options.clone());
        put(BLOCK_SIZE, self.block_size.map(|b| b.to_string()));
        let is_ublk = self.frontend == Frontend::Ublk;
        put(FRONTEND, is_ublk.then(|| "ublk".to_owned()));
        put(ENCRYPTION, self.encryption.map(|_| "luks2".to_owned()));
        let discard = self.encryption.filter(|e| e.discard);
        put(ENCRYPTION_DISCARD, discard.map(|_| "true".to_owned()));
        put(SHARE_SERVER, self.share_server.map(|s| s.name().to_owned()));
        put(SHARE_SECRET, self.share_secret.clone());
        context
    }
}

/// The volume context of a volume, from its labels.
pub fn context_of_labels(labels: &HashMap<String, String>) -> HashMap<String, String> {
    [
        "fsType",
        MKFS_OPTIONS,
        BLOCK_SIZE,
        FRONTEND,
        ENCRYPTION,
        ENCRYPTION_DISCARD,
        SHARE_SERVER,
        SHARE_SECRET,
    ]
    .into_iter()
    .filter_map(|key| {
        Some((
            key.to_owned(),
            labels.get(&format!("{LABEL}{key}"))?.clone(),
        ))
    })
    .collect()
}

/// Whether a volume was made to be encrypted, from its labels.
pub fn is_encrypted(labels: &HashMap<String, String>) -> bool {
    labels.contains_key(&format!("{LABEL}{ENCRYPTION}"))
}

/// What serves a volume as a shared file system, from its labels; `None` if it was made for another use. One that was not made by this driver
/// has no labels of it, and may be used either way.
pub fn share_server(labels: &HashMap<String, String>) -> Option<ShareServer> {
    match labels.get(&format!("{LABEL}{SHARE_SERVER}")) {
        Some(name) => ShareServer::parse(name),
        None if labels.contains_key(NAME_LABEL) => None,
        None => Some(ShareServer::Auto),
    }
}

/// The file system that a volume was made for, from its labels.
pub fn fs_type(labels: &HashMap<String, String>) -> Option<FsType> {
    let name = labels.get(&format!("{LABEL}fsType"))?;
    FsType::parse("fsType", name).ok().flatten()
}

/// What is read from a volume context.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct VolumeContext {
    /// Of the StorageClass.
    pub fs_type: Option<FsType>,
    /// Words for mkfs.
    pub mkfs_options: Vec<String>,
    /// Logical block size of the device; 0: default.
    pub block_size: u32,
    /// The type of the device.
    pub frontend: Frontend,
    /// None: not encrypted.
    pub encryption: Option<Encryption>,
    /// The secret with the keys for the server of its share.
    pub share_secret: Option<String>,
}

impl VolumeContext {
    /// Reads it. Keys that others added (as `storage.kubernetes.io/...`) are passed over.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self> {
        let mut own = HashMap::new();
        for key in [
            MKFS_OPTIONS,
            BLOCK_SIZE,
            FRONTEND,
            ENCRYPTION,
            ENCRYPTION_DISCARD,
            SHARE_SECRET,
        ] {
            if let Some(value) = map.get(key) {
                own.insert(key.to_owned(), value.clone());
            }
        }
        if let Some(value) = map.get("fsType") {
            own.insert(FS_TYPE.to_owned(), value.clone());
        }
        let parameters = Parameters::parse(&own)?;
        let words = parameters.mkfs_options.unwrap_or_default();
        Ok(Self {
            fs_type: parameters.fs_type,
            mkfs_options: words.split_whitespace().map(str::to_owned).collect(),
            block_size: parameters.block_size.unwrap_or(0),
            frontend: parameters.frontend,
            encryption: parameters.encryption,
            share_secret: parameters.share_secret,
        })
    }
}

fn names_secret(key: &str) -> bool {
    let kind = key
        .strip_suffix("-name")
        .or_else(|| key.strip_suffix("-namespace"));
    kind.is_some_and(|k| SECRET_KEYS.contains(&k))
}

fn bad(key: &str, value: &str, accepted: &str) -> Error {
    Error::invalid(
        format!("{FIELD}[{key}]"),
        format!("{:?} is not valid; accepted: {accepted}", shown(value)),
    )
}

/// A text for a message, cut.
fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use ashlar_proto::placement::Placement;
    use tonic::Code;

    fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn every_parameter_is_read() {
        let parameters = Parameters::parse(&map(&[
            ("pool", "fast"),
            ("replicas", "3"),
            ("minReplicas", "2"),
            ("writeIops", "500"),
            (FS_TYPE, "xfs"),
            ("mkfsOptions", "-m  reflink=0 "),
            ("blockSize", "4096"),
            ("frontend", "ublk"),
            ("placement", "local"),
            ("encryption", "luks2"),
            ("encryptionDiscard", "true"),
            ("shareServer", "kernel"),
            ("shareSecret", "team-a.keys"),
            ("csi.storage.k8s.io/node-stage-secret-name", "keys"),
            ("csi.storage.k8s.io/node-stage-secret-namespace", "ashlar"),
            ("csi.storage.k8s.io/pvc/name", "data"),
            ("labels", "team=web,claim=${pvc.name}"),
            ("crossZoneReads", "true"),
        ]))
        .unwrap();
        assert_eq!(parameters.pool.as_deref(), Some("fast"));
        assert_eq!(
            (
                parameters.attributes.replicas,
                parameters.attributes.min_replicas
            ),
            (Some(3), Some(2))
        );
        assert_eq!(parameters.attributes.limits().unwrap().write_iops, 500);
        assert_eq!(parameters.fs_type, Some(FsType::Xfs));
        assert_eq!(parameters.mkfs_options.as_deref(), Some("-m reflink=0"));
        assert_eq!(parameters.block_size, Some(4096));
        assert_eq!(parameters.attributes.placement, Some(Placement::Local));
        let labels = parameters.labels("pvc-1");
        assert_eq!(labels["csi.ashlar.io/name"], "pvc-1");
        assert_eq!(labels["csi.storage.k8s.io/pvc/name"], "data");
        assert_eq!(labels["ashlar.io/cross-zone-reads"], "true");
        assert_eq!(
            (labels["team"].as_str(), labels["claim"].as_str()),
            ("web", "data")
        );
        // Any controller finds the same context again.
        assert_eq!(context_of_labels(&labels), parameters.volume_context());
        let context = VolumeContext::parse(&parameters.volume_context()).unwrap();
        assert_eq!(context.mkfs_options, ["-m", "reflink=0"]);
        assert_eq!(
            (context.fs_type, context.block_size),
            (Some(FsType::Xfs), 4096)
        );
        assert_eq!(context.encryption, Some(Encryption { discard: true }));
        assert_eq!(context.share_secret.as_deref(), Some("team-a.keys"));
        assert_eq!(context.frontend, Frontend::Ublk);
        assert!(is_encrypted(&labels));
        assert_eq!(share_server(&labels), Some(ShareServer::Kernel));
        assert_eq!(fs_type(&labels), Some(FsType::Xfs));
    }

    #[test]
    fn nothing_given_is_the_default() {
        let parameters = Parameters::parse(&HashMap::new()).unwrap();
        assert_eq!(parameters, Parameters::default());
        assert!(parameters.volume_context().is_empty());
    }

    #[test]
    fn what_is_wrong_is_named_with_what_is_accepted() {
        let cases = [
            ("replicas", "0", "1 to 5"),
            ("replicas", "six", "1 to 5"),
            ("replicas", "+3", "1 to 5"),
            ("replicas", "", "1 to 5"),
            ("minReplicas", "6", "1 to 5"),
            (FS_TYPE, "btrfs", "ext4, xfs"),
            ("blockSize", "1024", "512, 4096"),
            ("frontend", "loop", "nbd, ublk"),
            ("crossZoneReads", "yes", "true, false"),
            ("placement", "near", "spread, local, pinned"),
            ("antiAffinityLabel", "app=db", "the key of a label"),
            ("encryption", "luks1", "none, luks2"),
            ("encryption", "true", "none, luks2"),
            ("encryptionDiscard", "true", "luks2"),
            ("mkfsOptions", "a\nb", "printable"),
            ("shareServer", "nfsd", "auto, kernel, ganesha"),
            ("shareSecret", "../keys", "name of a secret"),
            ("shareSecret", "keys", "luks2"),
            ("pool", "", "name of a pool"),
            ("labels", "team", "NAME=VALUE"),
            ("Pool", "x", "pool (a pool's name)"),
            ("replica", "3", "replicas (1 to 5)"),
        ];
        for (key, value, accepted) in cases {
            let error = Parameters::parse(&map(&[(key, value)])).unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{key}={value}");
            let text = error.to_string();
            assert!(text.contains(key) && text.contains(accepted), "{text}");
        }
    }

    #[test]
    fn fewer_replicas_than_the_minimum_are_refused() {
        let error =
            Parameters::parse(&map(&[("replicas", "1"), ("minReplicas", "2")])).unwrap_err();
        assert!(error.to_string().contains("minReplicas"), "{error}");
    }

    #[test]
    fn generic_ephemeral_volumes_and_volumes_that_were_there_need_nothing_special() {
        // A claim that a pod brings is one like any: only its name says whose it is.
        let created = Parameters::parse(&map(&[
            ("csi.storage.k8s.io/pvc/name", "worker-scratch"),
            ("csi.storage.k8s.io/pvc/namespace", "default"),
            ("csi.storage.k8s.io/pv/name", "pvc-1"),
            ("replicas", "1"),
        ]));
        let labels = created.unwrap().labels("pvc-1");
        assert_eq!(labels["csi.storage.k8s.io/pvc/name"], "worker-scratch");
        // What kubelet adds where it tells drivers of pods.
        let context = VolumeContext::parse(&map(&[
            ("csi.storage.k8s.io/ephemeral", "false"),
            ("csi.storage.k8s.io/pod.name", "worker"),
        ]));
        assert_eq!(context.unwrap(), VolumeContext::default());
        // A PersistentVolume that was written by hand has no attributes.
        let context = VolumeContext::parse(&HashMap::new());
        assert_eq!(context.unwrap(), VolumeContext::default());
    }

    #[test]
    fn foreign_keys_of_a_volume_context_do_no_harm() {
        let key = "storage.kubernetes.io/csiProvisionerIdentity";
        let context = VolumeContext::parse(&map(&[(key, "x"), ("fsType", "ext4")])).unwrap();
        assert_eq!(context.fs_type, Some(FsType::Ext4));
        assert!(VolumeContext::parse(&map(&[("fsType", "ntfs")])).is_err());
    }
}
