//! A BERT sentence embedding model that runs inside the process, on candle.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use candle_core::{Device, Tensor};
use candle_nn::VarBuilder;
use candle_transformers::models::bert::{BertModel, Config, DTYPE};
use tokenizers::{Tokenizer, TruncationParams};

use crate::{EmbedError, Embedder, HttpClient};

/// The files of a model, as the model hub names them.
const FILES: [&str; 3] = ["config.json", "tokenizer.json", "model.safetensors"];
/// Longer texts are truncated, as sentence-transformers does for `all-MiniLM-L6-v2`.
const TOKENS_MAX: usize = 256;
/// Maximum duration of the download of one file.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// After a failure, the model is not loaded again for this long.
const RETRY_DELAY: Duration = Duration::from_secs(30);

type AnyError = Box<dyn Error + Send + Sync>;

/// The location of a model's files.
#[derive(Debug)]
pub enum ModelSource {
    /// A directory with `config.json`, `tokenizer.json` and `model.safetensors`.
    Directory(PathBuf),
    /// The model hub at `HF_ENDPOINT`, or else at `https://huggingface.co`.
    Hub {
        /// The name of the model, such as `sentence-transformers/all-MiniLM-L6-v2`.
        model: String,
        /// Downloaded files are kept in a subdirectory with the name of the model.
        cache: PathBuf,
        /// The client for the download.
        client: HttpClient,
    },
}

/// A model that is loaded, and if necessary downloaded, at its first use.
pub struct LocalEmbedder {
    source: ModelSource,
    state: Mutex<State>,
}

enum State {
    Unloaded,
    Failed(Instant, EmbedError),
    Loaded(Box<Model>),
}

struct Model {
    tokenizer: Tokenizer,
    bert: BertModel,
}

impl LocalEmbedder {
    /// Creates an embedder. No file is read yet.
    pub fn new(source: ModelSource) -> Self {
        Self { source, state: Mutex::new(State::Unloaded) }
    }

    fn load(&self) -> Result<Model, AnyError> {
        match &self.source {
            ModelSource::Directory(directory) => Model::load(directory),
            ModelSource::Hub { model, cache, client } => {
                let directory = cache.join(model);
                download(client, model, &directory)?;
                Model::load(&directory)
            }
        }
    }
}

impl Embedder for LocalEmbedder {
    fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>, EmbedError> {
        // The lock also limits the CPU use to one inference at a time.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            match &*state {
                State::Loaded(model) => {
                    let vectors: Result<_, _> =
                        texts.iter().map(|text| model.embed(text)).collect();
                    return vectors.map_err(|e| EmbedError(format!("the local model failed: {e}")));
                }
                State::Failed(failed_at, error) if failed_at.elapsed() < RETRY_DELAY => {
                    return Err(error.clone());
                }
                State::Unloaded | State::Failed(..) => {}
            }

            // The next iteration uses the model or returns the error.
            *state = match self.load() {
                Ok(model) => State::Loaded(Box::new(model)),
                Err(cause) => State::Failed(
                    Instant::now(),
                    EmbedError(format!("cannot load the local model: {cause}")),
                ),
            };
        }
    }
}

impl fmt::Debug for LocalEmbedder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalEmbedder").field("source", &self.source).finish_non_exhaustive()
    }
}

impl Model {
    fn load(directory: &Path) -> Result<Self, AnyError> {
        let [config, tokenizer, weights] = FILES.map(|name| {
            let path = directory.join(name);
            fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))
        });
        let config: Config = serde_json::from_slice(&config?)?;

        let mut tokenizer = Tokenizer::from_bytes(tokenizer?)?;
        let max_length = TOKENS_MAX.min(config.max_position_embeddings);
        tokenizer
            .with_padding(None)
            .with_truncation(Some(TruncationParams { max_length, ..Default::default() }))?;

        let weights = VarBuilder::from_buffered_safetensors(weights?, DTYPE, &Device::Cpu)?;
        let bert = BertModel::load(weights, &config)?;
        tracing::info!(directory = %directory.display(), "loaded the embedding model");
        Ok(Self { tokenizer, bert })
    }

    /// Returns the mean of the token embeddings. A single text needs no padding and no mask.
    fn embed(&self, text: &str) -> Result<Vec<f32>, AnyError> {
        let add_special_tokens = true;
        let encoding = self.tokenizer.encode(text, add_special_tokens)?;
        let ids = Tensor::new(encoding.get_ids(), &Device::Cpu)?.unsqueeze(0)?;
        let tokens = self.bert.forward(&ids, &ids.zeros_like()?, None)?;
        Ok(tokens.mean(1)?.squeeze(0)?.to_vec1()?)
    }
}

/// Downloads the files that `directory` lacks. A file gets its name only when it is complete.
fn download(client: &HttpClient, model: &str, directory: &Path) -> Result<(), AnyError> {
    let endpoint = std::env::var("HF_ENDPOINT").ok().filter(|url| !url.is_empty());
    let endpoint = endpoint.as_deref().unwrap_or("https://huggingface.co").trim_end_matches('/');

    for name in FILES.into_iter().filter(|name| !directory.join(name).exists()) {
        let url = format!("{endpoint}/{model}/resolve/main/{name}");
        tracing::info!(url, "downloading a file of the embedding model");
        let fetch = || -> Result<(), AnyError> {
            let request = client.0.get(&url).config().timeout_global(Some(DOWNLOAD_TIMEOUT));
            let mut response = request.build().call()?;

            fs::create_dir_all(directory)?;
            let partial = directory.join(format!("{name}.partial"));
            let mut file = File::create(&partial)?;
            io::copy(&mut response.body_mut().as_reader(), &mut file)?;
            file.sync_all()?;
            Ok(fs::rename(partial, directory.join(name))?)
        };
        fetch().map_err(|error| format!("the download of {url} failed: {error}"))?;
    }
    Ok(())
}
