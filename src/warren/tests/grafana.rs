//! Checks the Grafana dashboards and Prometheus rules against the metric catalog and the runbook.

use std::{collections::BTreeSet, fs, path::PathBuf};

use serde_json::Value;
use warren_core::metric_description::{MetricInfo, MetricKind};
use warren_process::telemetry::metrics_catalog;

use super::repo_root;

/// Labels that a scraper adds to every series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];

#[test]
fn dashboards_and_rules_match_metric_catalog() {
    for (location, expr) in expressions() {
        for (name, labels) in extract_series(&expr) {
            let metric = find_metric(&name)
                .unwrap_or_else(|| panic!("{location}: no metric `{name}` in {expr}"));
            for label in labels {
                let bucket = label == "le" && name.ends_with("_bucket");
                assert!(
                    bucket || TARGET_LABELS.contains(&&*label) || metric.labels.contains(&&*label),
                    "{location}: `{name}` has no label `{label}`"
                );
            }
        }
    }
}

#[test]
fn panels_have_description_and_matching_unit() {
    for (path, board) in dashboards() {
        for panel in board["panels"].as_array().unwrap() {
            let location = format!("{}: {}", path.display(), panel["title"]);
            assert!(
                panel["description"]
                    .as_str()
                    .is_some_and(|text| text.ends_with('.')),
                "{location}"
            );
            let unit = panel["fieldConfig"]["defaults"]["unit"].as_str().unwrap();
            for target in panel["targets"].as_array().unwrap() {
                let expr = target["expr"].as_str().unwrap();
                if let Some(expected) = expected_unit(expr)
                    && panel["type"] != "table"
                {
                    assert_eq!(unit, expected, "{location}: {expr}");
                }
            }
        }
    }
}

#[test]
fn empty_queries_are_not_shown_as_good_news() {
    for (path, board) in dashboards() {
        let text = board.to_string();
        // Grafana gives "No data" the color of the lowest threshold.
        for panel in board["panels"].as_array().unwrap() {
            let lowest = &panel["fieldConfig"]["defaults"]["thresholds"]["steps"][0];
            assert!(
                panel["type"] != "stat" || lowest["color"] == "text",
                "{}",
                panel["title"]
            );
        }
        for fallback in ["noValue", "vector("] {
            assert!(!text.contains(fallback), "{}: {fallback}", path.display());
        }
    }
}

#[test]
fn alerts_have_runbook_and_test() {
    let page = fs::read_to_string(repo_root().join("docs/reference/alerts.md")).unwrap();
    let mut tested = String::new();
    for test in files_with_extension("grafana/alerts/tests", "yml") {
        tested.push_str(&fs::read_to_string(test).unwrap());
    }
    let mut alerts = BTreeSet::new();
    for rule in rules() {
        let Some(name) = rule["alert"].as_str() else {
            continue;
        };
        alerts.insert(name.to_owned());
        for text in ["summary", "description"] {
            assert!(
                rule["annotations"][text]
                    .as_str()
                    .is_some_and(|text| !text.is_empty()),
                "{name}: {text}"
            );
        }
        let link = format!("/reference/alerts.html#{}", name.to_lowercase());
        let url = rule["annotations"]["runbook_url"].as_str().unwrap();
        assert!(url.ends_with(&link), "{name}: {url}");
        let severity = rule["labels"]["severity"].as_str().unwrap();
        assert!(
            ["critical", "warning"].contains(&severity),
            "{name}: {severity}"
        );
        assert!(
            tested.contains(&format!("alertname=\"{name}\"")),
            "no test in grafana/alerts/tests fires {name}"
        );
    }
    let headings = page.lines().filter_map(|line| line.strip_prefix("## "));
    let explained: BTreeSet<_> = headings
        .filter(|heading| heading.starts_with("Warren"))
        .map(str::to_owned)
        .collect();
    assert_eq!(
        alerts, explained,
        "the rules and the sections of docs/reference/alerts.md"
    );
}

#[test]
fn series_are_extracted_from_promql() {
    let expr = "sum by (group, le) (rate(warren_x_seconds_bucket{group=~\"$g\", result!=\"a,b\"}[5m])) / warren_y";
    let found = extract_series(expr);
    assert_eq!(
        found[0],
        (
            "warren_x_seconds_bucket".to_owned(),
            vec!["group".into(), "result".into()]
        )
    );
    assert_eq!(found[1], ("warren_y".to_owned(), vec![]));
    assert_eq!(found.len(), 2);
}

/// Returns the metric that a series belongs to.
fn find_metric(series: &str) -> Option<&'static MetricInfo> {
    metrics_catalog::all().find(|metric| match metric.kind {
        MetricKind::Histogram => ["_bucket", "_sum", "_count"]
            .iter()
            .any(|part| series.strip_suffix(part) == Some(metric.name)),
        MetricKind::Counter | MetricKind::Gauge => series == metric.name,
    })
}

/// Returns Warren's series in a PromQL expression, each with the labels in its selector.
fn extract_series(expr: &str) -> Vec<(String, Vec<String>)> {
    // Skip quoted strings.
    let bare: String = expr.split('"').step_by(2).collect();
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let mut found = Vec::new();
    let mut rest = bare.as_str();
    while let Some(start) = rest.find(is_word) {
        let word = rest[start..].split(|c| !is_word(c)).next().unwrap();
        rest = &rest[start + word.len()..];
        if !["warren_", "process_"]
            .iter()
            .any(|prefix| word.starts_with(prefix))
        {
            continue;
        }
        let selector = rest
            .strip_prefix('{')
            .and_then(|inside| inside.split_once('}'));
        let labels = selector.map(|(inside, _)| {
            inside
                .split(',')
                .filter_map(|one| one.split(['=', '!']).next())
        });
        let labels = labels
            .into_iter()
            .flatten()
            .map(|label| label.trim().to_owned());
        found.push((word.to_owned(), labels.collect()));
    }
    found
}

/// Infers the Grafana unit of an expression from its metric names, if possible.
fn expected_unit(expr: &str) -> Option<&'static str> {
    let has = |part: &str| expr.contains(part);
    if has("histogram_quantile") {
        Some("s")
    } else if has("_bytes_total") {
        Some("Bps")
    } else if has("_bytes") {
        Some("bytes")
    } else {
        None
    }
}

/// Returns the location and text of every query in the dashboards and rules.
fn expressions() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (path, board) in dashboards() {
        let mut take = |what: &Value, expr: &Value| {
            let location = format!("{}: {what}", path.display());
            all.push((location, expr.as_str().unwrap_or_default().to_owned()));
        };
        for panel in board["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().into_iter().flatten() {
                take(&panel["title"], &target["expr"]);
            }
        }
        for variable in board["templating"]["list"].as_array().unwrap() {
            take(&variable["name"], &variable["query"]["query"]);
        }
    }
    for rule in rules() {
        let name = [&rule["alert"], &rule["record"]]
            .into_iter()
            .find_map(Value::as_str);
        all.push((
            name.unwrap().to_owned(),
            rule["expr"].as_str().unwrap().to_owned(),
        ));
    }
    assert!(all.len() > 40, "only {} expressions were found", all.len());
    all
}

fn dashboards() -> Vec<(PathBuf, Value)> {
    let read = |path: &PathBuf| serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap();
    files_with_extension("grafana/dashboards", "json")
        .into_iter()
        .map(|path| (path.clone(), read(&path)))
        .collect()
}

fn rules() -> Vec<Value> {
    let mut rules = Vec::new();
    for path in files_with_extension("grafana/alerts", "yml") {
        let file: Value = serde_saphyr::from_str(&fs::read_to_string(path).unwrap()).unwrap();
        for group in file["groups"].as_array().unwrap() {
            rules.extend(group["rules"].as_array().unwrap().iter().cloned());
        }
    }
    rules
}

fn files_with_extension(dir: &str, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(repo_root().join(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "no {extension} in {dir}");
    files
}
