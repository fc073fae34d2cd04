"""The cache behind `?cached` and `dns_config.use_cache`, which is part of Consul's API."""
