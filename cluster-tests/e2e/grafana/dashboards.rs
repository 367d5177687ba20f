//! Extracts the PromQL expressions from dashboards and expands their variables as Grafana would.

use serde_json::Value;

use super::{SHOWN_GROUP, read_grafana_file};

/// One expression of a panel or variable.
pub(super) struct DashboardQuery {
    pub(super) panel: Option<u64>,
    pub(super) legend: String,
    pub(super) expr: String,
}

pub(super) fn load_queries(board: &str) -> Vec<DashboardQuery> {
    let text = read_grafana_file(&format!("dashboards/{board}.json"))
        .replace("$__rate_interval", "20s")
        .replace("$__range", "1h")
        .replace("$group", SHOWN_GROUP)
        .replace("$instance", ".*");
    let json: Value = serde_json::from_str(&text).expect("a dashboard is JSON");
    let mut queries = Vec::new();
    for panel in array_items(&json["panels"]) {
        queries.extend(array_items(&panel["targets"]).map(|target| DashboardQuery {
            panel: panel["id"].as_u64(),
            legend: string_or_empty(&target["legendFormat"]),
            expr: string_or_empty(&target["expr"]),
        }));
    }
    for variable in array_items(&json["templating"]["list"]).filter(|one| one["type"] == "query") {
        let definition = string_or_empty(&variable["query"]["query"]);
        let (selector, _) = definition
            .strip_prefix("label_values(")
            .and_then(|inner| inner.rsplit_once(','))
            .expect("label_values(series, label)");
        queries.push(DashboardQuery {
            panel: None,
            legend: String::new(),
            expr: selector.to_owned(),
        });
    }
    queries
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
