sale: {enabled: false}
