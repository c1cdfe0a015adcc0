"""Reusable page components: charts, tables and text formatting."""
