//! `/setup`: creates the first user on a running server.

use admin_api::{FirstUser, User};
use broker::Change;
use security::{ADMIN, AccessPolicyError};

use super::access_policy::change;
use super::prelude::*;
use super::users::{hash_password, view};

define_routes!(create);

/// Creates the first user, with the role `admin`. The request needs no credentials, but it must
/// come from the server's machine, and no user may exist. Afterwards, every request of the admin
/// API needs credentials.
#[route(post, "/setup", AnsweredBy::Meta, status = 201)]
async fn create(
    cx: ApiContext,
    Body(FirstUser { user, password }): Body<FirstUser>,
) -> ApiResult<(StatusCode, Json<User>)> {
    // Without users, the context exists only for a local request.
    if cx.services()?.has_users() {
        return Err(HttpError::conflict(AccessPolicyError::UsersExist.to_string()));
    }
    let roles = vec![ADMIN.to_owned()];
    let credentials = hash_password(password).await?;
    let user = security::User { roles, credentials, ..security::User::new(&user) };
    let created = view(&user);
    change(&cx, Change::PutFirstUser(user)).await?;
    Ok((StatusCode::CREATED, Json(created)))
}
