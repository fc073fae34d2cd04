"""Tests of clusters that mix Consul and pyconsul agents."""
