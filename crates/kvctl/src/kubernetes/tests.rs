use prost::Message as _;
use prost::encoding::{bytes, uint64};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::Viewer;
use crate::args::ViewArgs;

fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

fn object(api_version: &str, kind: &str, rest: &[u8]) -> Vec<u8> {
    let types = [field(1, api_version), field(2, kind)].concat();
    let metadata = field(
        1,
        [field(1, "web"), field(2, ""), field(17, "noise")].concat(),
    );
    [
        b"k8s\0".to_vec(),
        field(1, types),
        field(2, [&metadata[..], rest].concat()),
    ]
    .concat()
}

fn viewer(args: ViewArgs) -> Viewer {
    Viewer::new(&args).unwrap()
}

#[test]
fn fields_have_numbers_without_a_schema_and_names_with_one() {
    let mut replicas = Vec::new();
    uint64::encode(1, &3, &mut replicas);
    let value = object("apps/v1", "Deployment", &field(2, replicas));
    let head = "apiVersion: apps/v1\nkind: Deployment\n";
    let yaml = viewer(ViewArgs::default()).yaml(&value).unwrap();
    assert_eq!(yaml, format!("{head}metadata:\n  name: web\n2:\n  1: 3\n"));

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
            message("Spec", "replicas", 1, Type::Int32),
        ],
        ..Default::default()
    }];
    let schema = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&schema, FileDescriptorSet { file }.encode_to_vec()).unwrap();
    let named = viewer(ViewArgs {
        schema: Some(schema.path().to_owned()),
        ..ViewArgs::default()
    });
    let yaml = named.yaml(&value).unwrap();
    assert!(yaml.ends_with("spec:\n  replicas: 3\n"), "{yaml}");
}

#[test]
fn secrets_are_hidden_but_their_changes_are_seen() {
    let secret = |password| {
        object(
            "v1",
            "Secret",
            &field(2, [field(1, "pw"), field(2, password)].concat()),
        )
    };
    let json = br#"{"kind":"Secret","apiVersion":"v1","data":{"pw":"hunter2"}}"#;
    let hiding = viewer(ViewArgs::default());
    for value in [&secret("hunter2")[..], json] {
        let yaml = hiding.yaml(value).unwrap();
        assert!(
            yaml.contains("pw: <hidden") && !yaml.contains("hunter"),
            "{yaml}"
        );
    }
    assert_ne!(
        hiding.yaml(&secret("hunter2")),
        hiding.yaml(&secret("hunter3"))
    );
    let showing = viewer(ViewArgs {
        show_secrets: true,
        ..ViewArgs::default()
    });
    assert!(
        showing
            .yaml(&secret("hunter2"))
            .unwrap()
            .ends_with("pw: hunter2\n")
    );
    let encrypted = hiding.yaml(b"k8s:enc:aescbc:v1:key1:\xff").unwrap();
    assert!(
        encrypted.starts_with("<encrypted with aescbc, 24 B"),
        "{encrypted}"
    );
    assert_eq!(hiding.yaml(b"k8s\0 is no object"), None);
}

proptest::proptest! {
    #[test]
    fn any_content_is_shown(content: Vec<u8>, depth in 0..200) {
        let nested = (0..depth).fold(content, |inner, _| field(2, inner));
        let yaml = viewer(ViewArgs::default()).yaml(&object("v1", "Pod", &nested));
        proptest::prop_assert!(yaml.is_some_and(|yaml| yaml.contains("kind: Pod")));
    }
}
