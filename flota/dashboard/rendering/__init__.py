"""What all pages share: templates, forms, questions, lists, charts and problems."""
