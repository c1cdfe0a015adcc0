"""Parts of pages: charts, tables and texts that a page is put together from."""
