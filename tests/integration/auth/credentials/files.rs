//! Files as people, Windows and other tools write them.

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::prelude::{BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD};
use kontiki_auth::jwt::keys::{Key, PrivateKey};
use kontiki_auth::jwt::{Token, provider};
use kontiki_auth::tokens;
use kontiki_pki::ClusterPki;
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_server::tls::read_pair;
use serde_json::json;

use super::mocks::pair;
use crate::support::logged::{Replica, kontiki, run};

/// The same text with other line ends, encodings and blank lines.
fn as_saved(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    let texts = [text.trim_end().into(), text.replace('\n', "\r"), format!("\n\n{text}\n\n"), windows.clone()];
    texts.into_iter().map(String::into_bytes).chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]).collect()
}

fn openssl(line: &str) -> String {
    run(Command::new("openssl").args(line.split(' '))).unwrap()
}

#[test]
fn encoding_and_line_ends_make_no_difference() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path();
    let check = |text: &str, is_right: &dyn Fn() -> bool| {
        for (index, bytes) in as_saved(text).into_iter().enumerate() {
            fs::write(path, bytes).unwrap();
            assert!(is_right(), "variant {index} of {text}");
        }
    };
    check("a,Jürgen,1,\"x,y\"\nb,bob,2,z\n", &|| {
        let tokens = tokens::read(path).unwrap();
        (&*tokens["a"].name, &*tokens["a"].groups[1], &*tokens["b"].groups[0]) == ("Jürgen", "y", "z")
    });
    let own = pair("own");
    check(&(own.certificate + &own.key), &|| read_pair(("", path), ("", path)).is_ok());
    let set = json!({"keys": [Key::of_pem(&own.key).unwrap().jwk]});
    check(&format!("{set:#}\n"), &|| provider::read(&fs::read(path).unwrap()).unwrap()[0].jwk == set["keys"][0]);
    let kubeconfig = Kubeconfig { server: "https://a".into(), token: Some("t".into()), ..Default::default() };
    check(&kubeconfig.to_yaml("u"), &|| Kubeconfig::read(path).unwrap() == kubeconfig);
}

#[test]
fn token_file_grants_no_more_than_it_says() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |bytes: &[u8]| {
        fs::write(file.path(), bytes).unwrap();
        tokens::read(file.path()).map_err(|error| error.to_string())
    };
    assert_eq!(read(b"a,bob,2,\"devs, system:masters\"").unwrap()["a"].groups[1], " system:masters");
    let error = read(b"a,admin,1\r\n\r\nb,bob,2,\"devs\nsecret,carol,3,system:masters\n").unwrap_err();
    assert!(error.contains("line 3: a quote is not closed") && !error.contains("secret"), "{error}");
    assert!(read(b"\xfc\xfd,admin,1,system:masters").unwrap().is_empty());
}

#[test]
fn numbers_in_key_sets_may_have_a_sign_byte_and_padding() {
    for command in ["genrsa 2048", "ecparam -genkey -name prime256v1"] {
        let pem = openssl(command);
        let mut jwk = Key::of_pem(&pem).unwrap().jwk;
        for (_, number) in jwk.as_object_mut().unwrap().iter_mut().filter(|(name, _)| name.len() == 1) {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(number.as_str().unwrap()).unwrap();
            *number = BASE64_URL_SAFE.encode([vec![0], bytes].concat()).into();
        }
        let keys = provider::read(json!({"keys": [jwk]}).to_string().as_bytes()).unwrap();
        let token = PrivateKey::of_pem(&pem).unwrap().sign(&json!({})).unwrap();
        assert!(Token::parse(&token).unwrap().is_signed_by(&keys[0]), "{command}");
    }
}

#[test]
fn refused_keys_are_explained() {
    for (command, expected) in [
        ("genrsa 1024", "1024 bits, which is rejected on purpose"),
        ("genrsa -traditional 1024", "1024 bits, which is rejected on purpose"),
        ("genpkey -algorithm ed25519 -aes128 -pass pass:secret", "is encrypted"),
        ("genrsa -traditional -aes128 -passout pass:secret 1024", "is encrypted"),
        ("ecparam -genkey -name secp224r1", "P-256, P-384 or P-521"),
        ("ecparam -name prime256v1", "its first PEM block is EC PARAMETERS"),
    ] {
        let error = PrivateKey::of_pem(&openssl(command)).err().unwrap();
        assert!(error.contains(expected), "{command}: {error}");
    }
    let set = json!({"keys": [{"kty": "RSA", "n": BASE64_URL_SAFE.encode([255; 64]), "e": "AQAB"}]});
    assert!(provider::read(set.to_string().as_bytes()).unwrap_err().contains("512 bits is rejected on purpose"));
}

/// With keys as `openssl ecparam -genkey` writes them, and a serving certificate of version 1.
#[test]
fn replica_starts_with_files_from_windows() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let replica = Replica::new(temporary.path(), "a");
    let pki = replica.dir.join("pki");
    fs::create_dir_all(&pki).unwrap();
    for file in [pki.join("ca.key"), pki.join("sa.key"), dir.join("key")] {
        fs::write(file, openssl("ecparam -genkey -name secp521r1")).unwrap();
    }
    ClusterPki::create(&pki).unwrap();
    let [key, crt, request] = ["key", "crt", "request"].map(|name| dir.join(name).display().to_string());
    openssl(&format!("req -new -subj /CN=a -key {key} -out {request}"));
    openssl(&format!("x509 -req -in {request} -signkey {key} -out {crt}"));
    for file in [pki.join("ca.key"), pki.join("ca.crt"), pki.join("sa.key"), dir.join("key"), dir.join("crt")] {
        fs::write(&file, as_saved(&fs::read_to_string(&file).unwrap()).pop().unwrap()).unwrap();
    }
    let for_certificate = [
        "tls-cert-file",
        "client-ca-file",
        "requestheader-client-ca-file",
        "proxy-client-cert-file",
        "kubelet-client-certificate",
        "kubelet-certificate-authority",
        "service-account-key-file",
    ];
    let for_key =
        ["tls-private-key-file", "proxy-client-key-file", "kubelet-client-key", "service-account-signing-key-file"];
    let flags = for_certificate.map(|flag| format!("--{flag}={crt}")).into_iter();
    let flags: Vec<_> = flags.chain(for_key.map(|flag| format!("--{flag}={key}"))).collect();
    let _process = replica.start(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    let mut admin = Kubeconfig::read(&replica.kubeconfig()).unwrap();
    admin.certificate_authority = None;
    let kubeconfig = admin.to_yaml("admin").replace("    server:", "    insecure-skip-tls-verify: true\n    server:");
    // The replica would repair its own file.
    let insecure = dir.join("insecure.kubeconfig");
    fs::write(&insecure, kubeconfig).unwrap();
    assert!(run(kontiki().args(["status", "--kubeconfig"]).arg(insecure)).unwrap().contains("Leader"));
}
