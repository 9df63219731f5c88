//! Reads the fields of a certificate.

use jiff::Timestamp;
use quorate_tls::rustls::pki_types::{CertificateDer, ServerName};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, BERReader};

/// The attribute type of X.520's commonName.
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
/// The first byte of the optional field `version`.
const VERSION_TAG: u8 = 0xa0;
/// The first byte of the optional field `extensions`.
const EXTENSIONS_TAG: u8 = 0xa3;
/// The encoded id of the extension subjectAltName, and the first bytes of two kinds of its names.
const ALTERNATIVE_NAMES: &[u8] = &[0x06, 3, 0x55, 0x1d, 0x11];
const DNS_NAME_TAG: u8 = 0x82;
const IP_ADDRESS_TAG: u8 = 0x87;

/// The one common name of a certificate's subject.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let subject = yasna::construct_der(|writer| {
        writer.write_sequence(|writer| writer.next().write_der(certificate.subject()));
    });
    let mut names = Vec::new();
    let attribute = |names: &mut Vec<String>, reader: yasna::BERReader<'_, '_>| {
        reader.read_sequence(|reader| {
            let (kind, value) = (reader.next().read_oid()?, reader.next().read_tagged_der()?);
            names.extend(
                value
                    .as_str()
                    .filter(|_| kind.components() == &COMMON_NAME)
                    .map(str::to_owned),
            );
            Ok(())
        })
    };
    yasna::parse_der(&subject, |reader| {
        reader.read_sequence_of(|reader| reader.read_set_of(|reader| attribute(&mut names, reader)))
    })
    .ok()?;
    names.pop().filter(|_| names.is_empty())
}

/// The certificate of a bundle whose subject has issued this one. None if this one is its own issuer.
pub(super) fn issuer<'a>(
    certificate: &CertificateDer<'_>,
    bundle: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    // Discarded: one of X.509 v1 cannot be parsed, and can only be a root.
    let parsed = webpki::EndEntityCert::try_from(certificate).ok();
    let issued = parsed.filter(|parsed| parsed.issuer() != parsed.subject())?;
    let is_issuer =
        |other| webpki::anchor_from_trusted_cert(other).is_ok_and(|other| *other.subject == *issued.issuer());
    bundle.iter().find(|other| is_issuer(other))
}

/// Whether it is valid for a host name or an IP address.
pub(super) fn has_name(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
    let both = webpki::EndEntityCert::try_from(certificate).ok().zip(name);
    both.is_some_and(|(certificate, name)| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Whether it has a host name or an IP address among its alternative names. An e-mail address or a URI is neither.
pub(super) fn has_host(certificate: &CertificateDer<'_>) -> bool {
    let names = alternative_names(certificate).unwrap_or_default();
    (names.iter()).any(|name| matches!(name.first(), Some(&(DNS_NAME_TAG | IP_ADDRESS_TAG))))
}

/// Its encoded alternative names (RFC 5280 §4.2.1.6).
#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "the methods are not generic over the reader's lifetimes"
)]
fn alternative_names(certificate: &CertificateDer<'_>) -> Option<Vec<Vec<u8>>> {
    let signed = fields(fields(certificate)?.first()?)?;
    let tagged = signed
        .last()
        .filter(|field| field.first() == Some(&EXTENSIONS_TAG))?;
    // Discarded: a malformed certificate has no names.
    let extensions = yasna::parse_ber(tagged, |reader| reader.read_tagged_der()).ok()?;
    let mut extensions = fields(extensions.value())?
        .into_iter()
        .filter_map(|extension| fields(&extension));
    let names = extensions.find(|parts| parts.first().is_some_and(|id| id == ALTERNATIVE_NAMES))?;
    // Discarded: as above.
    fields(&yasna::parse_ber(names.last()?, |reader| reader.read_bytes()).ok()?)
}

/// Its host names, including wildcards.
pub(super) fn dns_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let certificate = webpki::EndEntityCert::try_from(certificate);
    certificate.map_or(Vec::new(), |it| it.valid_dns_names().map(str::to_owned).collect())
}

/// The first and the last moment at which it is valid (RFC 5280 §4.1).
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Result<(Timestamp, Timestamp), String> {
    let read = || {
        let signed = fields(fields(certificate)?.first()?)?;
        // It follows the serial number, the algorithm and the issuer.
        let mut after_version = signed
            .iter()
            .skip_while(|field| field.first() == Some(&VERSION_TAG));
        let seconds = yasna::parse_ber(after_version.nth(3)?, |reader| {
            reader.read_sequence(|reader| Ok((unix_seconds(reader.next())?, unix_seconds(reader.next())?)))
        });
        // "No expiry" is written as the end of the year 9999, a day after the last timestamp.
        let time = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
        seconds.ok().map(|(from, until)| (time(from), time(until)))
    };
    read().ok_or_else(|| "the dates of a certificate are malformed".to_owned())
}

/// The encoded fields of a sequence.
#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "the method is not generic over the reader's lifetimes"
)]
fn fields(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_ber(der, |reader| reader.collect_sequence_of(|field| field.read_der())).ok()
}

fn unix_seconds(reader: BERReader<'_, '_>) -> ASN1Result<i64> {
    let field = reader.read_tagged_der()?;
    let text = String::from_utf8_lossy(field.value());
    let century = match field.tag() == TAG_UTCTIME {
        true if *text < *"50" => "20",
        true => "19",
        false => "",
    };
    let time = jiff::civil::DateTime::strptime("%Y%m%d%H%M%SZ", format!("{century}{text}"));
    let time = time.map_err(|_| ASN1Error::new(ASN1ErrorKind::Invalid))?;
    Ok(time
        .duration_since(jiff::civil::date(1970, 1, 1).into())
        .as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_date_are_read() {
        let seconds = |der: &[u8]| yasna::parse_ber(der, unix_seconds).ok();
        assert_eq!(seconds(b"\x17\x0d700101000001Z"), Some(1));
        assert_eq!(seconds(b"\x17\x0d491231235959Z"), Some(2_524_607_999));
        assert_eq!(seconds(b"\x18\x0f20500101000000Z"), Some(2_524_608_000));
        assert_eq!(seconds(b"\x18\x0f99991231235959Z"), Some(253_402_300_799));
        assert_eq!(seconds(b"\x17\x0d701301000000Z"), None);
        assert!(validity(&CertificateDer::from(&b"\x30\x02\x30\x00"[..])).is_err());
    }
}
