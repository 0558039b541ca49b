//! Runs a Meilisearch server that a test can kill and restart.

use std::{collections::BTreeMap, time::Duration};

use outbox_test_support::{
    database_server::serve,
    signal::{self, Signal},
    wait::within,
};
use reqwest::{Client, Method, header::CONTENT_TYPE};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use super::client::Meilisearch;

pub const MASTER_KEY: &str = "the-master-key-of-the-tests";
pub const MAX_REQUEST_BYTES: usize = 100_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Server {
    child: Option<Child>,
    http: Client,
    port: u16,
    dir: TempDir,
}

impl Server {
    /// Starts a server with the empty index `customers`.
    pub async fn start() -> Self {
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/free-port")).output().await;
        let port = String::from_utf8(output.unwrap().stdout).unwrap().trim().parse().unwrap();
        let http = Client::builder().no_proxy().build().unwrap();
        let mut server = Self { child: None, http, port, dir: tempfile::tempdir().unwrap() };
        server.restart().await;
        // Meilisearch validates `_geo` only if it is filterable or sortable.
        server.run_task(Method::PATCH, "indexes/customers/settings", json!({ "filterableAttributes": ["_geo"] })).await;
        server
    }

    pub async fn restart(&mut self) {
        let mut command = serve("meilisearch", self.dir.path(), self.port);
        command.env("MEILI_MASTER_KEY", MASTER_KEY).env("MEILI_HTTP_PAYLOAD_SIZE_LIMIT", MAX_REQUEST_BYTES.to_string());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        within(async {
            while self.http.get(format!("{}/health", self.url())).send().await.is_err() {
                assert_eq!(child.try_wait().unwrap(), None, "Meilisearch has exited");
                sleep(POLL_INTERVAL).await;
            }
        })
        .await;
        self.child = Some(child);
    }

    pub fn signal(&self, signal: Signal) {
        signal::send(self.child.as_ref().unwrap().id().unwrap(), signal);
    }

    pub async fn kill(&mut self) {
        self.child.take().unwrap().kill().await.unwrap();
    }

    /// Returns a client whose key has the actions that the guide lists.
    pub async fn client(&self) -> Meilisearch {
        let actions = ["documents.add", "documents.delete", "indexes.get", "tasks.get"];
        let key = json!({ "actions": actions, "indexes": ["customers"], "expiresAt": null });
        let key = self.call(Method::POST, "keys", key).await["key"].as_str().unwrap().to_owned();
        Meilisearch { http: self.http.clone(), url: self.url(), key, index: "customers".into() }
    }

    pub async fn documents(&self) -> BTreeMap<i64, Value> {
        let page = self.call(Method::POST, "indexes/customers/documents/fetch", json!({ "limit": 100_000 })).await;
        let documents = page["results"].as_array().unwrap();
        documents.iter().map(|document| (document["id"].as_i64().unwrap(), document.clone())).collect()
    }

    /// Returns the IDs of the documents that match `query`.
    pub async fn search(&self, query: &str) -> Vec<i64> {
        let found = self.call(Method::POST, "indexes/customers/search", json!({ "q": query })).await;
        found["hits"].as_array().unwrap().iter().map(|hit| hit["id"].as_i64().unwrap()).collect()
    }

    pub async fn run_task(&self, method: Method, path: &str, body: Value) {
        let path = format!("tasks/{}", self.call(method, path, body).await["taskUid"]);
        within(async {
            while self.call(Method::GET, &path, Value::Null).await["status"] != "succeeded" {
                sleep(POLL_INTERVAL).await;
            }
        })
        .await;
    }

    async fn call(&self, method: Method, path: &str, body: Value) -> Value {
        let mut request = self.http.request(method, format!("{}/{path}", self.url())).bearer_auth(MASTER_KEY);
        if !body.is_null() {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let response = request.send().await.unwrap().error_for_status().unwrap();
        serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}
