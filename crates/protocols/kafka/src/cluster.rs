//! DescribeCluster.

use kafka_codec::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_codec::messages::{DescribeClusterRequest, DescribeClusterResponse};
use kafka_codec::{ErrorCode, Text};

use crate::handler::{HandlerResult, RequestContext};
use crate::placement::Placement;

/// The authorized operations reported for the cluster, as a bit set by operation code. The value is
/// fixed and does not reflect the user's grants.
const CLUSTER_OPERATIONS: i32 = 1 << 5 // create
    | 1 << 8 // describe
    | 1 << 10 // describe configs
    | 1 << 12; // idempotent write

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(crate) fn describe(
    request: &DescribeClusterRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let mut response = DescribeClusterResponse {
        endpoint_type: request.endpoint_type,
        cluster_id: Text::from(cx.node().cluster_id.as_str()),
        ..Default::default()
    };

    if request.endpoint_type != BROKERS {
        let (code, text) = if request.endpoint_type == CONTROLLERS {
            (
                ErrorCode::MismatchedEndpointType,
                "the request was sent to a broker endpoint, not a controller endpoint",
            )
        } else {
            (ErrorCode::UnsupportedEndpointType, "unknown endpoint type")
        };
        response.error_code = code.into();
        response.error_message = Some(text.into());
        return HandlerResult::respond(response);
    }

    let placement = Placement::of(cx.peer);
    response.controller_id = placement.controller();
    let brokers = placement.brokers.into_iter().map(|broker| DescribeClusterBroker {
        broker_id: broker.id,
        host: broker.host.into(),
        port: broker.port,
        rack: broker.rack.map(Into::into),
        ..Default::default()
    });
    response.brokers = brokers.collect();

    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = CLUSTER_OPERATIONS;
    }
    HandlerResult::respond(response)
}

/// Returns the cluster's authorized operations for Metadata versions up to 10, or `i32::MIN` if
/// they were not requested.
pub(crate) fn operations(requested: bool) -> i32 {
    if requested { CLUSTER_OPERATIONS } else { i32::MIN }
}
