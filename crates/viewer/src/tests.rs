use prost::Message as _;
use prost::encoding::{bytes, uint64};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

use crate::{Schema, Viewer};

fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

fn object(api_version: &str, kind: &str, rest: &[u8]) -> Vec<u8> {
    let types = [field(1, api_version), field(2, kind)].concat();
    let metadata = field(1, [field(1, "web"), field(2, ""), field(17, "noise")].concat());
    [b"k8s\0".to_vec(), field(1, types), field(2, [&metadata[..], rest].concat())].concat()
}

#[test]
fn fields_have_the_built_in_names_or_those_of_a_schema() {
    let mut replicas = Vec::new();
    uint64::encode(1, &3, &mut replicas);
    let value = object("apps/v1", "Deployment", &field(2, replicas));
    let head = "apiVersion: apps/v1\nkind: Deployment\n";
    let yaml = Viewer::default().yaml(&value).unwrap();
    assert_eq!(yaml, format!("{head}metadata:\n  name: web\nspec:\n  replicas: 3\n"));

    let message = |name: &str, field: &str, number, kind: Type| DescriptorProto {
        name: Some(name.to_owned()),
        field: vec![FieldDescriptorProto {
            name: Some(field.to_owned()),
            number: Some(number),
            r#type: Some(kind.into()),
            type_name: Some(".k8s.io.api.apps.v1.Spec".to_owned()),
            ..Default::default()
        }],
        ..Default::default()
    };
    let file = vec![FileDescriptorProto {
        package: Some("k8s.io.api.apps.v1".to_owned()),
        message_type: vec![
            message("Deployment", "spec", 2, Type::Message),
            message("Spec", "copies", 1, Type::Int32),
        ],
        ..Default::default()
    }];
    let schema = Schema::from_descriptors(&FileDescriptorSet { file }.encode_to_vec()).unwrap();
    let named = Viewer { schema, ..Viewer::default() };
    let yaml = named.yaml(&value).unwrap();
    assert!(yaml.ends_with("spec:\n  copies: 3\n"), "{yaml}");
}

#[test]
fn secrets_are_hidden_but_their_changes_are_seen() {
    let secret =
        |password| object("v1", "Secret", &field(2, [field(1, "pw"), field(2, password)].concat()));
    let json = br#"{"kind":"Secret","apiVersion":"v1","data":{"pw":"hunter2"}}"#;
    let hiding = Viewer::default();
    for value in [
        &secret("hunter2")[..],
        json,
        br#" {"apiVersion": "v1", "data": {"pw": "hunter2"}, "kind": "Secret"}"#,
        b"\xd9\xd9\xf7\xa3Ddata\xa1Bpw\xd6Ghunter2DkindFSecretJapiVersionBv1",
        b"apiVersion: v1\ndata:\n  pw: |\n    hunter2\n\n    hunter: 3\nkind: Secret\n\
          metadata:\n  annotations:\n    copy: hunter2\nstringData: {a: hunter2}\n",
    ] {
        let yaml = hiding.yaml(value).unwrap();
        assert!(yaml.contains("pw: <hidden") && !yaml.contains("hunter"), "{yaml}");
    }
    assert_ne!(hiding.yaml(&secret("hunter2")), hiding.yaml(&secret("hunter3")));
    let showing = Viewer { shows_secrets: true, ..Viewer::default() };
    assert!(showing.yaml(&secret("hunter2")).unwrap().ends_with("pw: hunter2\n"));
    let encrypted = hiding.yaml(b"k8s:enc:aescbc:v1:key1:\xff").unwrap();
    assert!(encrypted.starts_with("<encrypted with aescbc, 24 B"), "{encrypted}");
    assert_eq!(hiding.yaml(b"k8s\0 is no object"), None);
}

#[test]
fn secrets_are_hidden_in_lists_and_in_values_that_cannot_be_parsed() {
    let showing = Viewer { shows_secrets: true, ..Viewer::default() };
    for value in [
        &br#"{"apiVersion":"v1","kind":"List","items":[{"kind":"Secret","data":{"a":"hunter"}}]}"#
            [..],
        br#"{"apiVersion":"v1","kind":"SecretList","items":[{"data":{"a":"hunter"}}]}"#,
        b"apiVersion: v1\nitems:\n- data:\n    a: hunter\n  kind: Secret\nkind: List\n",
        b"\xef\xbb\xbfapiVersion: v1\nkind: Secret\ndata:\n  a: hunter\n",
        b"{apiVersion: v1, kind: Secret, data: {a: hunter}}",
        b"\xd9\xd9\xf7\xbfJapiVersionBv1DkindFSecretDdata\xa1AaFhunter\xff",
    ] {
        let view = Viewer::default().view(value).unwrap();
        assert!(view.is_secret && !view.yaml.contains("hunter"), "{}", view.yaml);
        assert!(showing.yaml(value).unwrap().contains("hunter"));
    }
}

#[test]
fn inlined_fields_and_unknown_kinds_are_shown() {
    let volume = field(2, field(1, field(2, field(1, field(1, "/tmp")))));
    let pod = Viewer::default().yaml(&object("v1", "Pod", &volume)).unwrap();
    assert!(pod.ends_with("  - hostPath:\n      path: /tmp\n"), "{pod}");
    let other = Viewer::default().yaml(&object("x/v1", "Y", &field(2, "text"))).unwrap();
    assert!(other.ends_with("  name: web\n2: text\n"), "{other}");
}

#[test]
fn custom_resources_look_the_same_in_each_encoding() {
    let yaml = "apiVersion: a/v1\nkind: W\nmetadata:\n  name: w\nspec:\n- -2\n- 1.5\n- true\n";
    let managed = yaml.replace("  name", "  managedFields:\n  - manager: x\n  name");
    for value in [
        managed.as_bytes(),
        br#"{"apiVersion":"a/v1","kind":"W","metadata":{"name":"w"},"spec":[-2,1.5,true]}"#,
        b"\xd9\xd9\xf7\xa4DkindAWDspec\x83\x21\xf9\x3e\0\xf5Hmetadata\xa1DnameAwJapiVersionDa/v1",
    ] {
        let view = Viewer::default().view(value).unwrap();
        assert_eq!((&*view.yaml, &*view.title), (yaml, "W w"));
    }
    assert_eq!(Viewer::default().yaml(br#"{"apiVersion":"1"}"#), None);
}

fn frame(algorithm: u8, payload: &[u8]) -> Vec<u8> {
    let head = [&b"\0k8s"[..], &[algorithm]].concat();
    let checksum = crc32c::crc32c(&[&head[..], payload].concat());
    [&head[..], &checksum.to_le_bytes(), payload].concat()
}

fn compress(object: &[u8], declared_size: usize) -> Vec<u8> {
    let mut payload = Vec::new();
    prost::encoding::encode_varint(declared_size as u64, &mut payload);
    let mut encoder = flate2::bufread::DeflateEncoder::new(object, flate2::Compression::fast());
    std::io::copy(&mut encoder, &mut payload).unwrap();
    frame(1, &payload)
}

#[test]
fn a_framed_object_looks_like_any_other_and_an_unreadable_one_is_hidden() {
    let viewer = Viewer::default();
    let secret = object("v1", "Secret", &field(2, [field(1, "pw"), field(2, "hunter2")].concat()));
    for value in [frame(0, &secret), compress(&secret, secret.len())] {
        assert_eq!(viewer.yaml(&value), viewer.yaml(&secret));
        assert!(crate::uncompressed_size(&value) >= secret.len() as u64);
    }
    let large = object("v1", "ConfigMap", &field(2, field(2, vec![b'a'; 4 << 20])));
    let mut flipped = frame(0, &secret);
    flipped[5] ^= 1;
    for value in [
        flipped,
        frame(2, &secret),
        frame(0, &frame(0, &secret)),
        frame(0, &secret[..secret.len() - 1]),
        compress(&secret, secret.len() + 1),
        compress(&large, 100),
        compress(&large, large.len()),
        b"\0k8s".to_vec(),
    ] {
        let yaml = viewer.yaml(&value).unwrap();
        assert!(yaml.starts_with("<compressed object") && !yaml.contains("hunter"), "{yaml}");
    }
}

proptest::proptest! {
    #[test]
    fn cbor_without_a_kind_is_no_object(content: Vec<u8>, depth in 0..300_usize) {
        let value = [crate::cbor::MAGIC, &vec![0x81; depth], &content].concat();
        proptest::prop_assert_eq!(Viewer::default().yaml(&value), None);
    }

    #[test]
    fn any_content_is_shown(content: Vec<u8>, depth in 0..200) {
        let nested = (0..depth).fold(content, |inner, _| field(2, inner));
        let yaml = Viewer::default().yaml(&object("v1", "Pod", &nested));
        proptest::prop_assert!(yaml.is_some_and(|yaml| yaml.contains("kind: Pod")));
    }
}
