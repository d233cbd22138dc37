//! The extractors, responses and macros from which the handlers are built.

pub(super) use admin_api::{Code, Page};
pub(super) use admin_macros::route;
pub(super) use axum::Json;
pub(super) use axum::extract::{Path, State};
pub(super) use axum::http::StatusCode;
pub(super) use axum::response::Response;

pub(super) use super::{ApiContext, ApiResult, HttpError, define_routes};
pub(super) use crate::api::AnsweredBy;
pub(super) use crate::api::extract::{Body, ListQuery, NoFilter, PlainQuery, up_to};
pub(super) use crate::api::pagination::Paginator;
