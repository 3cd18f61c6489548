use http::{HeaderMap, HeaderValue, StatusCode};

use super::*;

fn headers(decoder: &mut Decoder, block: &[u8]) -> Option<Vec<(String, String)>> {
    let mut fields = Vec::new();
    let decoded = decoder.decode(block, |field| {
        let name = match &field.name {
            FieldName::Header(name) => name.as_str(),
            FieldName::Method => ":method",
            FieldName::Scheme => ":scheme",
            FieldName::Authority => ":authority",
            FieldName::Path => ":path",
            FieldName::OtherPseudo => ":other",
            FieldName::Malformed => "malformed",
        };
        let value = field.value.as_ref().and_then(|value| value.to_str().ok());
        fields.push((name.to_owned(), value.unwrap_or("malformed").to_owned()));
    });
    decoded.ok().map(|()| fields)
}

fn pairs(pairs: &[(&str, &str)]) -> Option<Vec<(String, String)>> {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    Some(pairs.iter().map(owned).collect())
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
    let byte = |pair: &[u32]| (pair[0] * 16 + pair[1]) as u8;
    digits.chunks(2).map(byte).collect()
}

/// The examples of RFC 7541, appendix C.4: three requests on one connection.
#[test]
fn reads_the_examples_of_the_standard() {
    let mut decoder = Decoder::default();
    let first = [
        (":method", "GET"),
        (":scheme", "http"),
        (":path", "/"),
        (":authority", "www.example.com"),
    ];
    let block = bytes("828684418cf1e3c2e5f23a6ba0ab90f4ff");
    assert_eq!(headers(&mut decoder, &block), pairs(&first));
    let block = bytes("828684be5886a8eb10649cbf");
    let second = [&first[..], &[("cache-control", "no-cache")]].concat();
    assert_eq!(headers(&mut decoder, &block), pairs(&second));
    let block = bytes("828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf");
    let third = [
        (":method", "GET"),
        (":scheme", "https"),
        (":path", "/index.html"),
        (":authority", "www.example.com"),
        ("custom-key", "custom-value"),
    ];
    assert_eq!(headers(&mut decoder, &block), pairs(&third));
}

#[test]
fn refuses_what_the_standard_forbids() {
    for (block, why) in [
        (&b"\x80"[..], "header 0"),
        (b"\xbe", "a header that the table does not have"),
        (b"\x82\x20", "a new size after a header"),
        (b"\x3f\xe2\x1f", "a table of 4097 bytes"),
        (b"\xff\xff\xff\xff\xff\xff", "an endless number"),
        (b"\x00\x05a", "a string that is cut"),
        (b"\x00\x81\xff\x01x", "eight bits of padding"),
        (b"\x00\x84\xff\xff\xff\xff\x01x", "the end of a string within it"),
    ] {
        assert_eq!(headers(&mut Decoder::default(), block), None, "{why}");
    }
    let mut decoder = Decoder::default();
    let fields = headers(&mut decoder, b"\x00\x01A\x01x\x00\x01a\x01\n\x88");
    let expected = [("malformed", "x"), ("a", "malformed"), (":other", "200")];
    assert_eq!(fields, pairs(&expected), "the connection can go on");
}

#[test]
fn old_headers_make_room_for_new_ones() {
    let mut decoder = Decoder::default();
    let mut newest = Vec::new();
    for number in 0..300 {
        let name = format!("name-{number:03}");
        let value = "v".repeat(60);
        let block = [b"\x40\x08", name.as_bytes(), b"\x3c", value.as_bytes()].concat();
        assert!(headers(&mut decoder, &block).is_some());
        newest.insert(0, (name, value));
    }
    // 8 bytes of name, 60 of value and 32 of the table's own.
    let fit = 4096 / 100;
    for (age, header) in newest.iter().take(fit).enumerate() {
        let block = [0x80 | (62 + age) as u8];
        assert_eq!(headers(&mut decoder, &block), Some(vec![header.clone()]));
    }
    assert_eq!(headers(&mut decoder, &[0x80 | (62 + fit) as u8]), None);
}

#[test]
fn writes_what_it_reads() {
    let mut answer = HeaderMap::new();
    answer.insert("content-type", HeaderValue::from_static("application/grpc"));
    answer.insert("grpc-message", HeaderValue::from_static("%20a%20%22b%22%25%0A%C3%A4%20"));
    answer.insert("grpc-status", HeaderValue::from_static("3"));
    answer.insert("connection", HeaderValue::from_static("close"));
    let expected = [
        (":other", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", "3"),
        ("grpc-message", "%20a \"b\"%25%0A%C3%A4%20"),
    ];
    for table in [4096, 100, 0] {
        let mut encoder = Encoder::default();
        let mut decoder = Decoder::default();
        encoder.limit_table_size(table);
        let mut lengths = Vec::new();
        for _ in 0..3 {
            let mut block = Vec::new();
            encoder.encode(Some(StatusCode::OK), &answer, &mut block);
            assert_eq!(headers(&mut decoder, &block), pairs(&expected), "{table}");
            let mut short = Vec::new();
            encoder.write_grpc_headers(&mut short);
            assert_eq!(headers(&mut decoder, &short), pairs(&expected[..2]), "{table}");
            short.clear();
            encoder.write_grpc_trailers(&mut short);
            let end = [("grpc-status", "0"), ("grpc-message", "")];
            assert_eq!(headers(&mut decoder, &short), pairs(&end), "{table}");
            lengths.push(short.len());
        }
        let is_short = table == 4096;
        assert_eq!(lengths[1] == 2, is_short, "{table}: {lengths:?}");
    }
}
