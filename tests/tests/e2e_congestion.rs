//! Slow links, slow replicas and long requests.
