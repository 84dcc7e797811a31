"""Experiments and feature flags."""
