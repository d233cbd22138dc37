//! Finds agents by capability, by ranked full text and by meaning (ADR 59).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use admin_api::{AgentMatches, AgentQuery, SearchMode};
use agent_search::{EmbedError, Embedder, Match, TextIndex, VectorIndex};
use service::{Caller, MemoryCharge};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::spawn_blocking;

use super::environment::{Environment, check_length, closed, invalid, lock};
use super::registry::Registry;
use crate::error::Result;

/// The default and the maximum number of agents on a page.
const PAGE_DEFAULT: u32 = 20;
const PAGE_MAX: u32 = 100;
/// Maximum length of a query in bytes.
const QUERY_BYTES_MAX: usize = 1024;
/// After this time a semantic search uses full text. The mq9 SDKs wait 5 seconds for a reply.
const SEMANTIC_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of queries of a tenant that the model embeds at a time.
const CONCURRENT_QUERIES: usize = 4;

type Embedded<T> = std::result::Result<T, EmbedError>;

/// The search indexes of a tenant. They are caches of the registry, and are used on blocking threads.
#[derive(Debug)]
pub(super) struct Discovery {
    env: Arc<Environment>,
    registry: Arc<Registry>,
    /// Created by the first search.
    text: Arc<Mutex<Option<TextIndex>>>,
    vectors: Arc<Mutex<(VectorIndex, MemoryCharge)>>,
    queries: Arc<Semaphore>,
    is_indexing: AtomicBool,
    /// The error that was logged last, so that a lasting failure is logged once.
    last_error: std::sync::Mutex<Option<EmbedError>>,
}

/// The matches of a search, and the mode that has found them.
struct Ranking {
    ranked: Vec<Match>,
    mode: SearchMode,
    /// The reason why a search by meaning has used the full text instead.
    fallback: Option<String>,
}

impl Discovery {
    pub(super) fn new(env: Arc<Environment>, registry: Arc<Registry>) -> Self {
        Self {
            text: Arc::default(),
            vectors: Arc::new(Mutex::new((VectorIndex::default(), env.charge(0)))),
            queries: Arc::new(Semaphore::new(CONCURRENT_QUERIES)),
            is_indexing: AtomicBool::new(false),
            last_error: std::sync::Mutex::default(),
            env,
            registry,
        }
    }

    pub(super) async fn search(
        self: &Arc<Self>,
        caller: &Caller,
        query: AgentQuery,
    ) -> Result<AgentMatches> {
        let limit = query.limit.unwrap_or(PAGE_DEFAULT);
        let page = query.page.unwrap_or(1);
        if !(1..=PAGE_MAX).contains(&limit) || page == 0 {
            return Err(invalid(format!("limit must be 1 to {PAGE_MAX}, and page starts at 1")));
        }

        let given = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());
        let (mode, text) = match (given(&query.semantic), given(&query.text)) {
            (Some(text), _) => (SearchMode::Semantic, text),
            (None, Some(text)) => (SearchMode::Text, text),
            (None, None) => (SearchMode::List, String::new()),
        };
        check_length("the query", &text, QUERY_BYTES_MAX)?;

        let has_candidates = || !self.registry.visible_agents(caller, &query).is_empty();
        let Ranking { mut ranked, mode, fallback } = match mode {
            SearchMode::List => Ranking { ranked: Vec::new(), mode, fallback: None },
            SearchMode::Text => self.rank_by_text(text, has_candidates()).await?,
            SearchMode::Semantic => self.rank_by_meaning(text, has_candidates()).await?,
        };

        // List the visible agents after the search, because the registry can change during it.
        let visible = self.registry.visible_agents(caller, &query);
        let found: Vec<(&str, Option<f32>)> = if mode == SearchMode::List {
            visible.iter().map(|name| (name.as_str(), None)).collect()
        } else {
            ranked
                .retain(|found| visible.binary_search_by(|n| n.as_str().cmp(&found.name)).is_ok());
            ranked.iter().map(|found| (&*found.name, Some(found.score))).collect()
        };

        let skipped = (page as usize - 1).saturating_mul(limit as usize);
        let agents =
            found.iter().skip(skipped).take(limit as usize).filter_map(|&(name, score)| {
                self.registry.agent(name).ok().map(|agent| admin_api::Agent { score, ..agent })
            });
        Ok(AgentMatches { agents: agents.collect(), total: found.len() as u64, mode, fallback })
    }

    /// Ranks the agents by full text. The search is skipped if the caller can see no candidate.
    async fn rank_by_text(&self, text: String, has_candidates: bool) -> Result<Ranking> {
        let ranked = if has_candidates { self.by_text(text).await? } else { Vec::new() };
        Ok(Ranking { ranked, mode: SearchMode::Text, fallback: None })
    }

    /// Ranks the agents by meaning, or by full text if the model is missing or fails.
    async fn rank_by_meaning(
        self: &Arc<Self>,
        text: String,
        has_candidates: bool,
    ) -> Result<Ranking> {
        let mode = SearchMode::Semantic;
        // Do not run the model without candidates. A missing model is still reported below.
        if !has_candidates && self.env.options.embedder.is_some() {
            return Ok(Ranking { ranked: Vec::new(), mode, fallback: None });
        }

        match self.by_meaning(text.clone()).await {
            Ok(ranked) => Ok(Ranking { ranked, mode, fallback: None }),
            Err(EmbedError(reason)) => {
                self.env.options.metrics.search_fallbacks.add(1);
                let by_text = self.rank_by_text(text, has_candidates).await?;
                Ok(Ranking { fallback: Some(reason), ..by_text })
            }
        }
    }

    async fn by_text(&self, query: String) -> Result<Vec<Match>> {
        let mut index = self.text.clone().lock_owned().await;
        let documents = self.registry.documents();
        let search = move || index.get_or_insert_default().search(&documents, &query);
        spawn_blocking(search).await.map_err(|_| closed())
    }

    /// Ranks the agents by the similarity of their embeddings to that of the query.
    async fn by_meaning(self: &Arc<Self>, query: String) -> Embedded<Vec<Match>> {
        let Some(embedder) = &self.env.options.embedder else {
            return Err(EmbedError("no embedding model is configured (agents.embeddings)".into()));
        };

        let search = async {
            // The index must have all current agents before it is searched.
            // `index_batch` returns `true` once no changed agent is left.
            while !self.index_batch(embedder).await? {}
            let permit = self.queries.clone().acquire_owned().await;
            let embedder = embedder.clone();
            let mut vectors = blocking(move || {
                let _permit = permit;
                embedder.embed(&[query.as_str()])
            })
            .await?;
            let mut guard = self.vectors.clone().lock_owned().await;
            blocking(move || {
                let (index, _) = &mut *guard;
                index.search(vectors.pop().unwrap_or_default())
            })
            .await
        };

        let Ok(result) = tokio::time::timeout(SEMANTIC_TIMEOUT, search).await else {
            self.index_in_background();
            return Err(EmbedError("the embedding model is still loading or is busy".into()));
        };
        self.log(result.as_ref().err());
        result
    }

    /// Embeds some of the agents that have changed. Returns `true` if none is left.
    async fn index_batch(&self, embedder: &Arc<dyn Embedder>) -> Embedded<bool> {
        let mut vectors = self.vectors.clone().lock_owned().await;
        let documents = self.registry.documents();
        let embedder = embedder.clone();
        blocking(move || {
            let (index, charge) = &mut *vectors;
            let result = index.update(&documents, &*embedder);
            charge.set(index.bytes());
            result
        })
        .await
    }

    /// Starts to embed the agents that have changed, so that a search need not wait for it.
    pub(super) fn index_in_background(self: &Arc<Self>) {
        let Some(embedder) = self.env.options.embedder.clone() else { return };
        if self.is_indexing.swap(true, Ordering::Relaxed) {
            return;
        }

        let this = self.clone();
        self.env.spawn(async move {
            let result = loop {
                let documents = this.registry.documents();
                let is_registry_unchanged = || Arc::ptr_eq(&documents, &this.registry.documents());
                match this.index_batch(&embedder).await {
                    Ok(is_complete) if is_complete && is_registry_unchanged() => break Ok(()),
                    Ok(_) => {}
                    Err(error) => break Err(error),
                }
            };

            this.is_indexing.store(false, Ordering::Relaxed);
            if let Err(error) = &result {
                this.log(Some(error));
            }
        });
    }

    fn log(&self, error: Option<&EmbedError>) {
        let mut last = lock(&self.last_error);
        if let Some(error) = error.filter(|&error| last.as_ref() != Some(error)) {
            tracing::warn!("semantic discovery uses full text instead: {error}");
        }
        *last = error.cloned();
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Embedded<T> + Send + 'static,
) -> Embedded<T> {
    let result = spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(EmbedError(format!("the embedding model failed: {error}"))))
}
