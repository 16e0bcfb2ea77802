//! `ashlar certs`: the cluster CA and mTLS certificates.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_platform::identity::{ANY, CA_FILE, CERTIFICATE_FILE, DOMAIN, Identity, Validity};
use ashlar_platform::input::file::read_config;
use ashlar_proto::access::Role;
use clap::{Args, Subcommand};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::DnsName;
use rustls::pki_types::pem::PemObject as _;
use serde::Serialize;
use x509_parser::extensions::GeneralName;

use crate::certs::Authority;
use crate::error::{CliError, Context as _, Result};
use crate::output::{Column, Output, cell, health};

/// Certificates that end within so many days are pointed out.
const SOON_DAYS: i64 = 30;
const DAY_SECONDS: i64 = 24 * 3600;

/// Subcommands of `ashlar certs`.
#[derive(Subcommand, Debug)]
pub enum CertsCommand {
    /// Create the cluster CA
    Init {
        #[command(flatten)]
        ca: CaArgs,
        /// Set the CA's validity period, in days
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Issue a certificate into a directory for use with --tls-dir
    Issue {
        /// Grant this role: metadata (a member), node (a storage daemon), client (a node's
        /// nbd-client and CSI driver), controller (the CSI controller), backup (a backup worker),
        /// mirror (a mirror worker) or admin (a person)
        role: Role,
        /// Identify the owner: a member ID, a node name, a user name, or '*' for any name in the
        /// role
        name: String,
        #[command(flatten)]
        ca: CaArgs,
        #[command(flatten)]
        days: DaysArgs,
        /// Write ca.crt, tls.crt and tls.key to this directory [default: ROLE-NAME, with "any" for
        /// '*']
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Add DNS names, such as the one that browsers use for the dashboard. Renewal keeps them
        #[arg(long = "dns-name", value_name = "NAME", value_delimiter = ',', value_parser = alias)]
        aliases: Vec<String>,
    },
    /// Show the identity and expiry of certificates
    Show {
        /// Read these certificate directories or PEM files
        #[arg(required = true, value_name = "DIR")]
        directories: Vec<PathBuf>,
    },
    /// Renew certificates in place. Running processes reload them automatically
    Renew {
        /// Renew the certificates in these directories, as written by `certs issue`
        #[arg(required = true, value_name = "DIR")]
        directories: Vec<PathBuf>,
        #[command(flatten)]
        ca: CaArgs,
        #[command(flatten)]
        days: DaysArgs,
        /// Also generate new private keys
        #[arg(long)]
        new_key: bool,
    },
}

/// Location of the CA.
#[derive(Args, Debug)]
pub struct CaArgs {
    /// Use this CA directory, which holds ca.crt and the secret ca.key
    #[arg(
        long = "ca",
        env = "ASHLAR_CA_DIR",
        value_name = "DIR",
        default_value = "ashlar-ca"
    )]
    directory: PathBuf,
}

/// Validity period of a certificate.
#[derive(Args, Debug)]
pub struct DaysArgs {
    /// Set the certificate's validity period, in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

#[derive(Serialize)]
struct CertificateView {
    path: PathBuf,
    /// `ROLE/NAME`; empty of an authority.
    identity: String,
    valid_from_unix: u64,
    valid_until_unix: u64,
    /// Negative: it has expired.
    days_left: i64,
}

/// Runs a command.
pub fn run(command: &CertsCommand, output: Output) -> Result<()> {
    match command {
        CertsCommand::Init { ca, days } => {
            Authority::create(&ca.directory, *days)?;
            let view = look(&ca.directory.join(CA_FILE))?;
            output.done(
                &view,
                &format!(
                    "created a CA in {}; keep its ca.key private, and issue certificates with \
                     `ashlar certs issue`",
                    ca.directory.display()
                ),
            )
        }
        CertsCommand::Issue {
            role,
            name,
            ca,
            days,
            out,
            aliases,
        } => {
            let identity = identity(*role, name)?;
            let named = if name == ANY { "any" } else { name };
            let default = || PathBuf::from(format!("{role}-{named}"));
            let out = out.clone().unwrap_or_else(default);
            if out.join(CERTIFICATE_FILE).exists() {
                return Err(CliError::conflict(format!(
                    "{} already contains a certificate",
                    out.display()
                ))
                .hint("renew it with `ashlar certs renew`, or choose another --out DIR"));
            }
            Authority::open(&ca.directory)?.issue(&identity, aliases, days.days, &out, false)?;
            let view = look(&out.join(CERTIFICATE_FILE))?;
            output.done(
                &view,
                &format!(
                    "issued a certificate for {identity}; use it with --tls-dir {}",
                    out.display()
                ),
            )
        }
        CertsCommand::Show { directories } => show(directories, output),
        CertsCommand::Renew {
            directories,
            ca,
            days,
            new_key,
        } => {
            let authority = Authority::open(&ca.directory)?;
            for directory in directories {
                authority.check_trusted(directory)?;
            }
            for directory in directories {
                let (identity, aliases) = names(&directory.join(CERTIFICATE_FILE))?;
                authority.issue(&identity, &aliases, days.days, directory, !new_key)?;
            }
            show(directories, output)
        }
    }
}

fn identity(role: Role, name: &str) -> Result<Identity> {
    let identity: std::result::Result<Identity, _> = format!("{role}/{name}").parse();
    identity.map_err(|_| {
        CliError::usage(format!(
            "invalid name {name:?}: use letters, digits, '-', '.' and '_', or '*' for any {role}"
        ))
    })
}

/// Parses `--dns-name`. A name in the cluster's own domain would be a second identity.
fn alias(text: &str) -> std::result::Result<String, String> {
    let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
    if DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_err() {
        return Err("expected a DNS name such as ashlar.example.com".to_owned());
    }
    if format!(".{name}").ends_with(&format!(".{DOMAIN}")) {
        return Err(format!("names in {DOMAIN} are reserved for identities"));
    }
    Ok(name)
}

fn first_certificate(path: &Path) -> Result<CertificateDer<'static>> {
    let doing = || format!("read a certificate from {}", path.display());
    CertificateDer::from_pem_slice(&read_config(path).context(doing)?).context(doing)
}

/// The identity and the other DNS names of a certificate.
fn names(path: &Path) -> Result<(Identity, Vec<String>)> {
    let doing = || format!("renew {}", path.display());
    let der = first_certificate(path)?;
    let identity = Identity::of(&der).context(doing)?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).context(doing)?;
    let extension = certificate.subject_alternative_name().context(doing)?;
    let names = extension.iter().flat_map(|e| &e.value.general_names);
    let aliases = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => alias(name).ok(),
        _ => None,
    });
    Ok((identity, aliases.collect()))
}

fn look(path: &Path) -> Result<CertificateView> {
    let certificate = first_certificate(path)?;
    let doing = || format!("read {}", path.display());
    let validity = Validity::of(&certificate).context(doing)?;
    let unix = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
    let left = unix(validity.until) as i64 - unix(SystemTime::now()) as i64;
    Ok(CertificateView {
        path: path.to_owned(),
        identity: Identity::of(&certificate).map_or_else(|_| String::new(), |i| i.to_string()),
        valid_from_unix: unix(validity.from),
        valid_until_unix: unix(validity.until),
        days_left: left.div_euclid(DAY_SECONDS),
    })
}

fn show(places: &[PathBuf], output: Output) -> Result<()> {
    let mut all = Vec::new();
    for place in places {
        if !place.is_dir() {
            all.push(look(place)?);
            continue;
        }
        // An authority's directory has no tls.crt.
        let own = place.join(CERTIFICATE_FILE);
        if own.exists() {
            all.push(look(&own)?);
        }
        all.push(look(&place.join(CA_FILE))?);
    }
    let header = [
        Column::Left("certificate"),
        Column::Left("identity"),
        Column::Right("days left"),
        Column::Left("state"),
    ];
    output.list(&all, &header, |c| {
        let state = match c.days_left {
            ..0 => "expired",
            0..SOON_DAYS => "renew soon",
            _ => "ok",
        };
        let owner = if c.identity.is_empty() {
            "(CA)"
        } else {
            &c.identity
        };
        vec![
            cell(c.path.display()),
            cell(owner),
            cell(c.days_left),
            health(state, state == "ok"),
        ]
    })
}
