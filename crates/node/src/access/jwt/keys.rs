//! Reads public keys, and verifies signatures with them.
//!
//! `jsonwebtoken` checks a token, and ring does its cryptography, because TLS already needs ring.

use std::sync::Once;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use quorate_core::issuer::{KeyKind, SigningKey};
use quorate_tls::rustls::pki_types::SubjectPublicKeyInfoDer;
use quorate_tls::rustls::pki_types::pem::PemObject as _;
use ring::signature::{self as ring_signature, UnparsedPublicKey, VerificationAlgorithm};
use serde::de::IgnoredAny;
use serde_json::Value;

/// The algorithms that are accepted, each with the kind of key that it needs. A shared secret and `none` never are.
const ALGORITHMS: [(&str, Algorithm, KeyKind, &dyn VerificationAlgorithm); 9] = {
    use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
    use KeyKind::{Ed25519, P256, P384, Rsa};
    [
        ("RS256", RS256, Rsa, &ring_signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", RS384, Rsa, &ring_signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", RS512, Rsa, &ring_signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", PS256, Rsa, &ring_signature::RSA_PSS_2048_8192_SHA256),
        ("PS384", PS384, Rsa, &ring_signature::RSA_PSS_2048_8192_SHA384),
        ("PS512", PS512, Rsa, &ring_signature::RSA_PSS_2048_8192_SHA512),
        ("ES256", ES256, P256, &ring_signature::ECDSA_P256_SHA256_FIXED),
        ("ES384", ES384, P384, &ring_signature::ECDSA_P384_SHA384_FIXED),
        ("EdDSA", EdDSA, Ed25519, &ring_signature::ED25519),
    ]
};

/// The bytes of an RSA key in PKCS #1, for the 2,048 to 8,192 bits that ring verifies with.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 264..=1048;

pub(crate) const USABLE_KEYS: &str = "RSA of 2,048 to 8,192 bits, P-256, P-384 or Ed25519";

/// Refuses the name of an algorithm that is never accepted.
pub(crate) fn check_algorithm(name: &str) -> Result<(), String> {
    let names = ALGORITHMS.map(|(name, ..)| name);
    match names.contains(&name) {
        true => Ok(()),
        false => Err(format!(
            "the algorithm {name:?} is not accepted; use one of {}",
            names.join(", ")
        )),
    }
}

/// Checks the signature of a token whose header names this algorithm. The claims are not checked.
pub(super) fn verify(token: &[u8], algorithm: &str, key: &SigningKey) -> Result<(), String> {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
        verifier_factory: ring_verifier,
        key_utils: KeyUtils::new_unimplemented(),
    };
    static INSTALL: Once = Once::new();
    // A program that has installed another provider verifies with that.
    INSTALL.call_once(|| PROVIDER.install_default().unwrap_or(()));

    let is_allowed = key.algorithm.as_deref().is_none_or(|only| only == algorithm);
    let mut fitting = ALGORITHMS
        .iter()
        .filter(|(_, _, kind, _)| *kind == key.kind && is_allowed);
    let Some((_, algorithm, ..)) = fitting.find(|(name, ..)| *name == algorithm) else {
        return Err(format!(
            "the algorithm {algorithm} does not fit the key {:?}",
            key.id
        ));
    };
    let decoding_key = match key.kind {
        KeyKind::Rsa => DecodingKey::from_rsa_der(&key.bytes),
        KeyKind::P256 | KeyKind::P384 => DecodingKey::from_ec_der(&key.bytes),
        KeyKind::Ed25519 => DecodingKey::from_ed_der(&key.bytes),
    };
    let mut validation = Validation::new(*algorithm);
    (validation.validate_exp, validation.validate_aud) = (false, false);
    validation.required_spec_claims.clear();
    match jsonwebtoken::decode::<IgnoredAny>(token, &decoding_key, &validation).map_err(Error::into_kind) {
        Ok(_) => Ok(()),
        Err(ErrorKind::InvalidSignature) => Err(format!("the signature is not of the key {:?}", key.id)),
        Err(_) => Err("the token is malformed, or has a critical header".to_owned()),
    }
}

struct RingVerifier(Algorithm, UnparsedPublicKey<Vec<u8>>);

fn ring_verifier(
    algorithm: &Algorithm,
    key: &DecodingKey,
) -> jsonwebtoken::errors::Result<Box<dyn JwtVerifier>> {
    let row = ALGORITHMS.iter().find(|(_, known, ..)| known == algorithm);
    let (.., in_ring) = row.ok_or(ErrorKind::UnsupportedAlgorithm)?;
    let key = UnparsedPublicKey::new(*in_ring, key.try_get_as_bytes()?.to_vec());
    Ok(Box::new(RingVerifier(*algorithm, key)))
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), signature::Error> {
        self.1
            .verify(message, signed)
            .map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

/// The keys for signatures in a JSON Web Key Set, in order. Others are left out. None if the document is no key set.
pub(crate) fn from_key_set(set: &Value) -> Option<Vec<SigningKey>> {
    // Some encoders write an empty list as null, or leave it out.
    let fields = set.as_object()?;
    let listed = set["keys"].as_array().into_iter().flatten();
    let mut keys = Vec::from_iter(listed.filter_map(from_jwk));
    keys.sort();
    (fields.is_empty() || fields.contains_key("keys")).then_some(keys)
}

fn from_jwk(jwk: &Value) -> Option<SigningKey> {
    if jwk["use"].as_str().is_some_and(|usage| usage != "sig") {
        return None;
    }
    let part = |name| {
        URL_SAFE_NO_PAD
            .decode(jwk[name].as_str()?.trim_end_matches('='))
            .ok()
    };
    let point = || Some([vec![4], part("x")?, part("y")?].concat());
    let (kind, bytes) = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
        ("RSA", _) => {
            let numbers = [part("n")?, part("e")?];
            let write = |writer: &mut yasna::DERWriterSeq<'_>| {
                for number in &numbers {
                    writer.next().write_bigint_bytes(number, true);
                }
            };
            (
                KeyKind::Rsa,
                yasna::construct_der(|writer| writer.write_sequence(write)),
            )
        }
        ("EC", Some("P-256")) => (KeyKind::P256, point()?),
        ("EC", Some("P-384")) => (KeyKind::P384, point()?),
        ("OKP", Some("Ed25519")) => (KeyKind::Ed25519, part("x")?),
        _ => return None,
    };
    let key = SigningKey {
        id: jwk["kid"].as_str().unwrap_or_default().to_owned(),
        algorithm: jwk["alg"].as_str().map(str::to_owned),
        kind,
        bytes,
    };
    let is_accepted = key
        .algorithm
        .as_deref()
        .is_none_or(|name| check_algorithm(name).is_ok());
    (is_accepted && has_usable_size(&key)).then_some(key)
}

/// Reads a public key or a certificate in PEM.
///
/// # Errors
///
/// If it is neither, or the key is of a kind that is not accepted.
pub fn signing_key_from_pem(id: &str, pem: &[u8]) -> Result<SigningKey, String> {
    let of_certificate = || {
        let certificate = quorate_tls::certificates(pem).ok()?.into_iter().next()?;
        Some(
            webpki::anchor_from_trusted_cert(&certificate)
                .ok()?
                .subject_public_key_info
                .to_vec(),
        )
    };
    // A trust anchor has the fields without their sequence.
    let as_sequence = |fields: Vec<u8>| {
        yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(&fields)))
    };
    let info = SubjectPublicKeyInfoDer::from_pem_slice(pem)
        .ok()
        .map(|info| info.to_vec());
    let info = info.or_else(|| of_certificate().map(as_sequence));
    let info =
        info.ok_or("expected a PUBLIC KEY or a CERTIFICATE in PEM; `openssl pkey -pubout` writes one")?;
    let parsed = yasna::parse_der(&info, |reader| {
        reader.read_sequence(|reader| {
            let identifiers = reader.next().read_sequence(|reader| {
                let algorithm = reader.next().read_oid()?;
                let parameter = reader.read_optional(read_der)?;
                Ok((algorithm, parameter.unwrap_or_default()))
            })?;
            Ok((identifiers, reader.next().read_bitvec_bytes()?.0))
        })
    });
    let key = parsed.ok().and_then(|((algorithm, parameter), bytes)| {
        let curve = yasna::parse_der(&parameter, read_oid).ok();
        let kind = match (
            &algorithm.components()[..],
            curve.as_ref().map(|it| &it.components()[..]),
        ) {
            ([1, 2, 840, 113_549, 1, 1, 1], _) => KeyKind::Rsa,
            (_, Some([1, 2, 840, 10_045, 3, 1, 7])) => KeyKind::P256,
            (_, Some([1, 3, 132, 0, 34])) => KeyKind::P384,
            ([1, 3, 101, 112], _) => KeyKind::Ed25519,
            _ => return None,
        };
        Some(SigningKey {
            id: id.to_owned(),
            kind,
            algorithm: None,
            bytes,
        })
    });
    key.filter(has_usable_size)
        .ok_or_else(|| format!("the key must be {USABLE_KEYS}"))
}

// yasna needs a reader of any lifetime, which the path of a method is not.
fn read_der(reader: yasna::BERReader<'_, '_>) -> yasna::ASN1Result<Vec<u8>> {
    reader.read_der()
}

fn read_oid(reader: yasna::BERReader<'_, '_>) -> yasna::ASN1Result<yasna::models::ObjectIdentifier> {
    reader.read_oid()
}

fn has_usable_size(key: &SigningKey) -> bool {
    match key.kind {
        KeyKind::Rsa => RSA_BYTES.contains(&key.bytes.len()),
        KeyKind::P256 => key.bytes.len() == 65,
        KeyKind::P384 => key.bytes.len() == 97,
        KeyKind::Ed25519 => key.bytes.len() == 32,
    }
}
