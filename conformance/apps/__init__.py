"""Tests that run the example applications and recipes under real servers and inject faults."""
