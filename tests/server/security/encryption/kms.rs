//! Validation of a KMS plugin's responses. The plugin listens on an abstract socket.

use kelson_store::storage::encryption::key_provider::KeyProviders;

use super::*;

/// A plugin that changes its `Encrypt` responses.
struct Faulty(Plugin, Fault);
type Fault = fn(&mut EncryptResponse);

#[tonic::async_trait]
impl KeyManagementService for Faulty {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.0.status(request).await
    }

    async fn encrypt(&self, request: Request<EncryptRequest>) -> Result<Response<EncryptResponse>, Status> {
        let mut response = self.0.encrypt(request).await?;
        self.1(response.get_mut());
        Ok(response)
    }

    async fn decrypt(&self, request: Request<DecryptRequest>) -> Result<Response<DecryptResponse>, Status> {
        self.0.decrypt(request).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_key_is_used_only_if_the_plugin_can_decrypt_it() {
    let cases: [(&str, Fault, Option<&str>); 7] = [
        ("k", |_| {}, None),
        ("", |_| {}, Some("empty key ID from Status")),
        ("k", |response| response.key_id.clear(), Some("empty key ID from Encrypt")),
        ("k", |response| response.ciphertext.clear(), Some("empty ciphertext")),
        ("k", |response| response.ciphertext = vec![0; 1 << 20].into(), Some("the limit is")),
        ("k", |response| response.ciphertext = vec![0; 32].into(), Some("different bytes")),
        ("k", |response| response.annotations.clear(), Some("must be decrypted once")),
    ];
    for (key_id, fault, expected) in cases {
        let name = format!("kelson-test-{:x}", getrandom::u64().unwrap());
        let listener = UnixListener::bind(format!("\0{name}")).unwrap();
        let _plugin = serve_plugin(listener, Faulty(Plugin { key_id: key_id.to_owned(), held: None }, fault));
        let keepers =
            KeyProviders::load(&Encryption { kms: format!("unix:///@{name}"), ..Encryption::default() }).unwrap();
        let wrapped = keepers.primary().and_then(|_| keepers.wrap(1, &[9; 32]));
        match expected {
            None => assert_eq!(keepers.unwrap(&wrapped.unwrap().unwrap()).unwrap(), [9; 32]),
            Some(part) => assert!(wrapped.unwrap_err().to_string().contains(part), "{part}"),
        }
    }
}
