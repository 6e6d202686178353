//! Key pairs and their PEM files, as OpenSSL reads and writes them.
//!
//! All parts of these keys have fixed lengths, so their DER encodings differ from the raw keys only
//! by constant prefixes (RFC 5480, RFC 5915 and RFC 8410).

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{DecodingKey, EncodingKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};

use crate::Error;
use crate::provider::KeyPair;

/// Precedes the uncompressed point in a SubjectPublicKeyInfo.
const P256_PUBLIC_PREFIX: &[u8] = b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
/// Turns the SEC 1 key that `openssl ecparam -genkey` writes into PKCS #8.
const P256_PRIVATE_PREFIX: &[u8] = b"\x30\x81\x93\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\
    \x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x79";
/// Precedes the key in a SubjectPublicKeyInfo.
const ED25519_PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// Precedes the seed in version 1 of PKCS #8. OpenSSL cannot read the version 2 that `ring` writes.
const ED25519_PRIVATE_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A signature algorithm. Both are asymmetric, so neither a node nor a backup can forge a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// ECDSA with P-256 and SHA-256.
    Es256,
    /// Ed25519.
    EdDsa,
}

impl Algorithm {
    const ALL: [Algorithm; 2] = [Algorithm::Es256, Algorithm::EdDsa];

    /// Returns the name in the header of the tokens that this crate signs.
    pub fn name(self) -> &'static str {
        self.names()[0]
    }

    /// Returns the names that a header may have. RFC 9864 replaces `EdDSA` with `Ed25519`.
    pub(crate) fn names(self) -> &'static [&'static str] {
        match self {
            Algorithm::Es256 => &["ES256"],
            Algorithm::EdDsa => &["EdDSA", "Ed25519"],
        }
    }

    fn public_prefix(self) -> &'static [u8] {
        match self {
            Algorithm::Es256 => P256_PUBLIC_PREFIX,
            Algorithm::EdDsa => ED25519_PUBLIC_PREFIX,
        }
    }
}

impl FromStr for Algorithm {
    type Err = String;

    fn from_str(text: &str) -> Result<Algorithm, String> {
        Algorithm::ALL
            .into_iter()
            .find(|algorithm| {
                algorithm
                    .names()
                    .iter()
                    .any(|name| name.eq_ignore_ascii_case(text))
            })
            .ok_or_else(|| "use ES256 or EdDSA".to_owned())
    }
}

impl From<Algorithm> for jsonwebtoken::Algorithm {
    fn from(algorithm: Algorithm) -> jsonwebtoken::Algorithm {
        match algorithm {
            Algorithm::Es256 => jsonwebtoken::Algorithm::ES256,
            Algorithm::EdDsa => jsonwebtoken::Algorithm::EdDSA,
        }
    }
}

/// A key that verifies tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    algorithm: Algorithm,
    raw: Vec<u8>,
}

impl PublicKey {
    /// Reads a PEM file that has exactly one `PUBLIC KEY`.
    pub fn from_pem(text: &str) -> Result<PublicKey, Error> {
        let keys: Vec<_> = SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes()).collect();
        let [Ok(der)] = &keys[..] else {
            return Err(Error::InvalidPublicKey);
        };

        let parse = |algorithm: Algorithm| {
            let raw = der.strip_prefix(algorithm.public_prefix())?.to_vec();
            let has_declared_length = der.len() == 2 + usize::from(der[1]);
            has_declared_length.then_some(PublicKey { algorithm, raw })
        };
        Algorithm::ALL
            .into_iter()
            .find_map(parse)
            .ok_or(Error::InvalidPublicKey)
    }

    /// Returns the contents of the key's PEM file.
    pub fn to_pem(&self) -> String {
        encode_pem("PUBLIC KEY", &self.to_der())
    }

    /// Returns the algorithm of the key's signatures.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Returns the first 16 hexadecimal digits of the SHA-256 hash of the DER encoding.
    pub fn id(&self) -> String {
        let hash = ring::digest::digest(&ring::digest::SHA256, &self.to_der());
        hash.as_ref()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    fn to_der(&self) -> Vec<u8> {
        [self.algorithm.public_prefix(), &self.raw].concat()
    }

    pub(crate) fn decoding_key(&self) -> DecodingKey {
        match self.algorithm {
            Algorithm::Es256 => DecodingKey::from_ec_der(&self.raw),
            Algorithm::EdDsa => DecodingKey::from_ed_der(&self.raw),
        }
    }
}

/// A key that signs tokens.
#[derive(Clone)]
pub struct PrivateKey {
    pkcs8: Vec<u8>,
    public: PublicKey,
}

impl PrivateKey {
    /// Generates a key from the operating system's random numbers.
    pub fn generate(algorithm: Algorithm) -> PrivateKey {
        let random = SystemRandom::new();
        let pkcs8 = match algorithm {
            Algorithm::Es256 => {
                EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random)
                    .map(|document| document.as_ref().to_vec())
            }
            Algorithm::EdDsa => {
                let mut seed = [0; 32];
                random
                    .fill(&mut seed)
                    .map(|()| [ED25519_PRIVATE_PREFIX, &seed].concat())
            }
        };
        let pkcs8 = pkcs8.expect("the OS random number generator is available");
        PrivateKey::from_pkcs8(pkcs8).expect("a generated key is valid")
    }

    /// Reads a PEM file with a `PRIVATE KEY` or an `EC PRIVATE KEY`.
    pub fn from_pem(text: &str) -> Result<PrivateKey, Error> {
        PrivateKey::from_pkcs8(match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
            Ok(PrivateKeyDer::Pkcs8(key)) => key.secret_pkcs8_der().to_vec(),
            Ok(PrivateKeyDer::Sec1(key)) => [P256_PRIVATE_PREFIX, key.secret_sec1_der()].concat(),
            _ => return Err(Error::InvalidPrivateKey),
        })
    }

    fn from_pkcs8(pkcs8: Vec<u8>) -> Result<PrivateKey, Error> {
        let parse = |algorithm: Algorithm| {
            let raw = KeyPair::new(algorithm.into(), &pkcs8)?
                .public_key()
                .to_vec();
            Some(PublicKey { algorithm, raw })
        };
        let public = Algorithm::ALL
            .into_iter()
            .find_map(parse)
            .ok_or(Error::InvalidPrivateKey)?;
        Ok(PrivateKey { pkcs8, public })
    }

    /// Returns the contents of the key's PEM file.
    pub fn to_pem(&self) -> String {
        encode_pem("PRIVATE KEY", &self.pkcs8)
    }

    /// Returns the key that verifies this key's tokens.
    pub fn public_key(&self) -> &PublicKey {
        &self.public
    }

    pub(crate) fn encoding_key(&self) -> EncodingKey {
        match self.public.algorithm {
            Algorithm::Es256 => EncodingKey::from_ec_der(&self.pkcs8),
            Algorithm::EdDsa => EncodingKey::from_ed_der(&self.pkcs8),
        }
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({})", self.public.id())
    }
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|line| STANDARD.encode(line) + "\n")
        .collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
