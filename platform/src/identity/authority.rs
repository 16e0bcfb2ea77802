//! Loading of a CA that `ashlar certs`, Helm or cert-manager created.

use pkcs8::der::asn1::{AnyRef, OctetStringRef};
use pkcs8::der::{Decode as _, Encode as _};
use pkcs8::{AlgorithmIdentifierRef, ObjectIdentifier, PrivateKeyInfoRef};
use rcgen::KeyPair;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// `rsaEncryption` (RFC 8017, appendix C).
const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
/// `id-ecPublicKey` (RFC 5480, section 2.1.1).
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
/// `secp256r1` (RFC 5480, section 2.1.1.1), assumed if a SEC 1 key names no curve.
const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");

/// Loads a PEM private key.
///
/// # Errors
/// If it is malformed, encrypted or of an unsupported kind.
pub fn key_pair(pem: &str) -> Result<KeyPair, String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|e| format!("expected an unencrypted PEM private key: {e}"))?;
    let key = to_pkcs8(&key).map_err(|e| format!("malformed private key: {e}"))?;
    KeyPair::try_from(key).map_err(|e| {
        format!("{e}; supported keys are RSA (2048 to 4096 bits), P-256, P-384 and Ed25519")
    })
}

/// Converts Helm's PKCS #1 and cert-manager's SEC 1 to PKCS #8, the only format that rcgen reads.
fn to_pkcs8(key: &PrivateKeyDer<'_>) -> pkcs8::der::Result<Vec<u8>> {
    let der = key.secret_der();
    let wrap = |oid, parameters: AnyRef<'_>| {
        let parameters = Some(parameters);
        let algorithm = AlgorithmIdentifierRef { oid, parameters };
        PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(der)?).to_der()
    };
    match key {
        PrivateKeyDer::Pkcs1(_) => wrap(RSA, AnyRef::NULL),
        PrivateKeyDer::Sec1(_) => {
            let parameters = sec1::EcPrivateKey::from_der(der)?.parameters;
            let curve = parameters.and_then(|p| p.named_curve()).unwrap_or(P256);
            wrap(EC, AnyRef::from(&curve))
        }
        _ => Ok(der.to_vec()),
    }
}

/// Finds the certificate in a PEM bundle whose subject public key belongs to `key`.
pub fn certificate_for(key: &KeyPair, bundle: &[u8]) -> Option<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(bundle)
        .map_while(Result::ok)
        .find(|der| {
            x509_parser::parse_x509_certificate(der).is_ok_and(|(_, certificate)| {
                certificate.public_key().subject_public_key.data == key.public_key_raw()
            })
        })
}
