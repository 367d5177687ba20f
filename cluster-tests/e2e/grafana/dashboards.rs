//! Extracts the PromQL expressions from dashboards and expands their variables as Grafana would.

use std::{fs, path::Path};

use serde_json::Value;

/// One expression of a dashboard.
#[derive(Debug)]
pub(crate) struct DashboardQuery {
    pub(crate) dashboard: String,
    /// Title of the panel, or name of the annotation or variable.
    pub(crate) title: String,
    /// The panel's id.
    pub(crate) id: Option<u64>,
    /// The panel's legend format.
    pub(crate) legend: String,
    pub(crate) expr: String,
}

/// Returns all queries of a dashboard, with every variable set to "All".
pub(crate) fn load_queries(dashboard: &Path, range: &str) -> Vec<DashboardQuery> {
    let text = fs::read_to_string(dashboard).expect("a dashboard can be read");
    let json: Value = serde_json::from_str(&text).expect("a dashboard is JSON");
    let name = dashboard
        .file_stem()
        .and_then(|stem| stem.to_str())
        .expect("a dashboard has a name");
    let query = |title: &Value, id: &Value, legend: &Value, expr: &str| DashboardQuery {
        dashboard: name.to_owned(),
        title: string_or_empty(title),
        id: id.as_u64(),
        legend: string_or_empty(legend),
        expr: expand_variables(expr, range),
    };
    let mut queries = Vec::new();
    for panel in array_items(&json["panels"]) {
        for target in array_items(&panel["targets"]) {
            queries.push(query(
                &panel["title"],
                &panel["id"],
                &target["legendFormat"],
                &string_or_empty(&target["expr"]),
            ));
        }
    }
    for annotation in
        array_items(&json["annotations"]["list"]).filter(|one| one["target"].is_object())
    {
        queries.push(query(
            &annotation["name"],
            &Value::Null,
            &Value::Null,
            &string_or_empty(&annotation["target"]["expr"]),
        ));
    }
    for variable in array_items(&json["templating"]["list"]).filter(|one| one["type"] == "query") {
        let definition = string_or_empty(&variable["query"]["query"]);
        let inner = definition
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')'));
        let (selector, label) = inner
            .and_then(|inner| inner.rsplit_once(','))
            .expect("label_values(series, label)");
        let expr = format!("count by ({}) ({selector})", label.trim());
        queries.push(query(&variable["name"], &Value::Null, &Value::Null, &expr));
    }
    queries
}

fn expand_variables(expr: &str, range: &str) -> String {
    let all = [
        ("$__rate_interval", "10s"),
        ("$__range", range),
        ("${customer}", "(.+/)?"),
    ];
    let named = ["$group", "$agent", "$gateway"].map(|name| (name, ".*"));
    all.into_iter()
        .chain(named)
        .fold(expr.to_owned(), |expr, (name, value)| {
            expr.replace(name, value)
        })
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
